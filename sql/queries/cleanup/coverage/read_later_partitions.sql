-- Returns the partitions that were attached after the slot began, unless they are recorded as having been empty then.
--
-- {oid}     the outbox table's OID
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
SELECT p.partition, p.attached::text AS attached, nullif(p.above, '') AS above, p.order_by,
  -- Without a record, walpost.partition_coverage returns '' if the partition's creator has also attached it.
  p.above IS NOT DISTINCT FROM '' AS is_new,
  -- Each group of publishers has backfilled all rows: by a slot that is no shard, or by all its slots.
  (SELECT pg_catalog.bool_and(g.is_done) FROM (
    SELECT (pg_catalog.bool_or(slot = ANY (backfilled.slots) AND slot !~ '_shard_[0-9]+_of_[0-9]+$')
      OR pg_catalog.bool_and(slot = ANY (backfilled.slots))) IS TRUE AS is_done
    FROM walpost.horizon({oid}) h LEFT JOIN walpost.slot s USING (slot) GROUP BY s.group_name) g
  ) IS TRUE AS is_backfilled
FROM walpost.partition_coverage({oid}) p, LATERAL (
  -- The slots for which a backfill of all rows was requested after the partition was attached.
  SELECT pg_catalog.array_agg(b.slot) AS slots FROM walpost.backfill b
  WHERE b.outbox = {outbox} AND b.since_xid IS NULL AND b.since_time IS NULL AND b.open_below >= p.attached
) backfilled
WHERE CASE WHEN p.attached IS NOT NULL THEN p.attached > (SELECT since_xid FROM walpost.coverage({oid})) END
  AND (NOT p.is_recorded OR p.above IS DISTINCT FROM '')
