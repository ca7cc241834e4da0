-- Lets a transaction that may delete rows run alone. Two partitions can have events of one key, and a missing row has
-- no lock: an old state could otherwise be inserted beside the tombstone that makes it stale.
-- $1 consumer, $2 whether the transaction may delete
SELECT CASE WHEN $2 THEN pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('walpost.table'), pg_catalog.hashtext($1))
  ELSE pg_catalog.pg_advisory_xact_lock_shared(pg_catalog.hashtext('walpost.table'), pg_catalog.hashtext($1)) END
