-- If clean-up has removed rows from a table, this pairs the highest order_by that it may have removed with each recorded bound of
-- the rows that it has left: those from before a slot, and those that a partition had when it was attached.
--
-- Clean-up leaves the rows from before any of the table's slots, so the records of all slots count. But without a removed number
-- another slot's record shows too little, and counts only if ours has none. Without any record, as after uninstall, the bound is NULL.
-- $1: the table, with its schema; $2: its column order_by; $3: the slot
-- $4: if order_by is a time, for how many milliseconds clean-up keeps a row; otherwise NULL
\include parts/attached_partitions.sql
, removed AS (
  SELECT c.removed_to IS NOT NULL AS has_number,
    CASE WHEN $4 IS NOT NULL THEN (c.last_at - ($4::text || ' milliseconds')::interval)::text
      WHEN coalesce(c.order_by, $2) = $2 THEN c.removed_to::text END AS removed_to
  FROM walpost.cleanup c WHERE c.outbox = $1 AND c.removed_rows > 0
)
SELECT CASE WHEN v.above = '' OR v.order_by = $2 THEN v.above END AS above, removed.removed_to
FROM removed LEFT JOIN walpost.covered v ON v.outbox = $1
  AND (v.slot = $3 OR removed.has_number OR NOT EXISTS (SELECT FROM walpost.covered WHERE outbox = $1 AND slot = $3))
WHERE v.since_xid IS DISTINCT FROM '0'
UNION SELECT attached.above, removed.removed_to FROM removed, attached
