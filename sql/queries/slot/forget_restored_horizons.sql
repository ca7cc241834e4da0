-- Deletes the horizons that a restore from a dump has written, because their transaction numbers and LSNs are those of another cluster.
-- A slot that has passed no horizon of this cluster keeps what they showed as a time, in column published_before.
WITH restored AS (
  -- A horizon names the transaction that wrote it. If its row has another xmin, that is the restore's, and so are all rows with that xmin.
  DELETE FROM walpost.mark
  WHERE xmin IN (SELECT xmin FROM walpost.mark WHERE xmin <> written_by::pg_catalog.xid)
  RETURNING *
), slots AS (
  UPDATE walpost.slot s SET
    -- If its replication slot is missing here, it gets the OID of no database, so that its positions are never compared with new ones.
    -- The system identifier cannot show that, because two clusters from one image have the same.
    database_oid = CASE WHEN EXISTS (
      SELECT FROM pg_catalog.pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = pg_catalog.current_database()
    ) THEN database_oid ELSE 0 END,
    published_before =
      \include parts/published_before.sql
  WHERE EXISTS (SELECT FROM restored) AND NOT EXISTS (
    -- A horizon of this cluster that the slot has passed; see walpost.passed_mark.
    SELECT FROM walpost.mark m
    WHERE m.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND m.xmin = m.written_by::pg_catalog.xid
      AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn))
  RETURNING slot, database_oid
)
-- The past positions of those slots are of the other cluster too.
DELETE FROM walpost.passed p USING slots s WHERE p.slot = s.slot AND s.database_oid = 0
