-- Reads until when a slot that was restored from a dump had published everything.
-- $1 slot
WITH restored AS (
  SELECT * FROM walpost.mark WHERE xmin IN (SELECT xmin FROM walpost.mark WHERE xmin <> written_by::pg_catalog.xid)
)
SELECT pg_catalog.to_json(
  -- shared: published before
  -- A time before the oldest transaction that the slot may not have published. No transaction is open at a slot's first horizon.
  coalesce(s.published_before, (
    SELECT coalesce((SELECT pg_catalog.max(e.at) FROM restored e WHERE e.written_by < m.xid AND m.lsn > s.consistent_point), m.at)
    FROM restored m
    WHERE m.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND NOT EXISTS (
      SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again) AND b.since_xid < m.xid)
    ORDER BY m.lsn DESC LIMIT 1))
  -- end
) #>> '{}' AS published_before
FROM walpost.slot s
WHERE slot = $1
