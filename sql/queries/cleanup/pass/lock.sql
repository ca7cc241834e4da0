-- Tries to take the table's advisory lock, so that only one process cleans it. The server ends a session that stays
-- idle for five minutes, which frees the lock of a process that hangs.
--
-- $1 the outbox table
SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtext('walpost.cleanup'), $1::pg_catalog.regclass::oid::bigint::bit(32)::int4) AS is_locked,
  pg_catalog.set_config('idle_session_timeout', '5min', false)
