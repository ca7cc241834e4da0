-- Lowers the positions of missing slots to the end of the WAL. Logical replication brings the positions of another server, which
-- may have the same system identifier. A new horizon below such a position would pass for one that the slot has reached.
UPDATE walpost.slot s SET confirmed_lsn = w.lsn, reserved_lsn = w.lsn, consistent_point = least(consistent_point, w.lsn)
FROM pg_catalog.pg_current_wal_insert_lsn() w (lsn)
WHERE greatest(confirmed_lsn, consistent_point) > w.lsn
  AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots r WHERE r.slot_name = s.slot)
  -- The positions of a row that is known to come from elsewhere are set aside anyway.
  AND (s.system_identifier <> (SELECT system_identifier::text FROM pg_catalog.pg_control_system())
    OR s.database_oid <> (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())) IS NOT TRUE
