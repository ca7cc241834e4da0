-- Tries to become the one process that reads the consumer's queue. Also true if this session has the lock already.
-- $1 consumer
SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtext('walpost.queue'), pg_catalog.hashtext($1)) AS is_ours
