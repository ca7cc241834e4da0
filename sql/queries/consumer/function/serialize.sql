-- After a deadlock in the handler: waits until no other process of the consumer has a transaction with this lock.
-- $1 the consumer's configured name, which all its topics share
SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('walpost.consume'), pg_catalog.hashtext($1))
