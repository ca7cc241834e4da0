-- Returns a row if a publisher has the slot. During a backfill it has only the slot's advisory lock.
-- $1 slot
SELECT FROM pg_catalog.pg_replication_slots
WHERE slot_name = $1 AND (active OR EXISTS (
  SELECT FROM pg_catalog.pg_locks
  WHERE locktype = 'advisory' AND granted AND objsubid = 2
    AND classid = pg_catalog.hashtext('walpost.slot')::oid AND objid = pg_catalog.hashtext($1)::oid
    AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())))
