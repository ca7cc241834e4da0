-- Returns the partitions that were attached after the slot began, unless they are recorded as having been empty then.
-- The stream lacks the rows that a table had when it was attached, so clean-up records where those rows end.
--
-- {oid}     the outbox table's OID
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
--
-- Column above of walpost.partition_coverage is the highest order_by among those rows. It is '' if there were none, and
-- NULL if that is not known.
SELECT part.partition,
  -- The first transaction whose rows of this partition were streamed.
  part.attached::text AS attached,
  nullif(part.above, '') AS above,
  part.order_by,
  -- The transaction that created the table has also attached it, so no other one can have written to it before.
  part.above IS NOT DISTINCT FROM '' AS is_new,
  -- Every group of publishers has backfilled the whole table since. That has published the partition's earlier rows.
  (SELECT pg_catalog.bool_and(by_group.has_backfilled) FROM (
    SELECT (
      -- A slot that is no shard has all rows, so one such slot is enough.
      pg_catalog.bool_or(slot = ANY (backfilled.slots) AND slot !~ '_shard_[0-9]+_of_[0-9]+$')
      -- Otherwise each shard must have backfilled its rows.
      OR pg_catalog.bool_and(slot = ANY (backfilled.slots))
    ) IS TRUE AS has_backfilled
    FROM walpost.horizon({oid}) LEFT JOIN walpost.slot USING (slot)
    GROUP BY group_name
  ) by_group) IS TRUE AS is_backfilled
FROM walpost.partition_coverage({oid}) part, LATERAL (
  -- The slots for which a backfill of all rows was requested after the partition was attached.
  SELECT pg_catalog.array_agg(request.slot) AS slots FROM walpost.backfill request
  WHERE request.outbox = {outbox}
    AND request.since_xid IS NULL AND request.since_time IS NULL
    AND request.open_below >= part.attached
) backfilled
-- Column attached is NULL for a table that is no partition. CASE spares such a table the call of walpost.coverage.
WHERE CASE WHEN part.attached IS NOT NULL THEN part.attached > (SELECT since_xid FROM walpost.coverage({oid})) END
  AND (NOT part.is_recorded OR part.above IS DISTINCT FROM '')
