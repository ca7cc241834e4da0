-- Deletes the horizons that a restore from a dump has written. Each slot that has no other one keeps their time instead.
-- If its replication slot is missing here, it also gets database_oid 0, so that its positions are never compared with new ones:
-- two clusters from one image have the same system identifier.
WITH restored AS (
  DELETE FROM walpost.mark
  WHERE xmin IN (SELECT xmin FROM walpost.mark WHERE xmin <> written_by::pg_catalog.xid)
  RETURNING *
), slots AS (
  UPDATE walpost.slot s SET
    database_oid = CASE WHEN EXISTS (
      SELECT FROM pg_catalog.pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = pg_catalog.current_database()
    ) THEN database_oid ELSE 0 END,
    published_before =
      -- shared: published before
      -- A time before the oldest transaction that the slot may not have published. No transaction is open at a slot's first horizon.
      coalesce(s.published_before, (
        SELECT coalesce((SELECT pg_catalog.max(e.at) FROM restored e WHERE e.written_by < m.xid AND m.lsn > s.consistent_point), m.at)
        FROM restored m
        WHERE m.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND NOT EXISTS (
          SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again) AND b.since_xid < m.xid)
        ORDER BY m.lsn DESC LIMIT 1))
      -- end
  WHERE EXISTS (SELECT FROM restored) AND NOT EXISTS (
    SELECT FROM walpost.mark m
    WHERE m.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND m.xmin = m.written_by::pg_catalog.xid
      AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn))
  RETURNING slot, database_oid
)
DELETE FROM walpost.passed p USING slots s WHERE p.slot = s.slot AND s.database_oid = 0
