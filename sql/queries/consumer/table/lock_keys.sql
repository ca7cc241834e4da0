-- Lets a transaction that may delete rows run alone. Two partitions can have events of one key, and a missing row has
-- no lock: an old state could otherwise be inserted beside the tombstone that makes it stale.
-- All partitions queue behind a transaction that waits for this lock, so its holder waits only briefly for a row. The limit is
-- above the default of deadlock_timeout, so that a deadlock is still reported as one.
-- $1 consumer, $2 whether the transaction may delete
SELECT pg_catalog.set_config('lock_timeout', '2s', true) FROM (
  SELECT CASE WHEN $2 THEN pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('walpost.table'), pg_catalog.hashtext($1))
    ELSE pg_catalog.pg_advisory_xact_lock_shared(pg_catalog.hashtext('walpost.table'), pg_catalog.hashtext($1)) END
  OFFSET 0
) AS locked
