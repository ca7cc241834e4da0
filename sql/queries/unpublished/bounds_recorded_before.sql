-- Reads the highest order_by of the rows that the slot never had, as recorded before a transaction: once for the table, and once for
-- each attached partition. The table's record counts for whichever column was order_by then.
-- $1: the table, with its schema; $2: its column order_by; $3: the slot; $4: the transaction
-- shared: attached partitions
-- The partitions that had rows when they were attached, each with its highest order_by of that time. A restore changes the OIDs,
-- so a record counts unless it is known to belong to another table.
WITH attached AS (
  SELECT r.partition, r.above, r.xmin AS recorded_by FROM walpost.covered_partition r
  WHERE r.since_xid <> '0' AND r.above <> '' AND r.order_by = $2
    AND EXISTS (SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
      WHERE n.nspname || '.' || c.relname = $1 AND c.relkind = 'p'
        AND (c.oid IN (SELECT relid FROM pg_catalog.pg_partition_ancestors(r.partition))
          OR NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = r.partition AND relispartition)))
)
-- end
SELECT partition, order_by, above
FROM (
    SELECT NULL::pg_catalog.oid AS partition, coalesce(order_by, $2) AS order_by, above, xmin AS recorded_by FROM walpost.covered
    WHERE outbox = $1 AND slot = $3 AND since_xid <> '0' AND above <> ''
    UNION ALL SELECT partition, $2, above, recorded_by FROM attached) AS recorded,
  (SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint AS xid) AS next
-- The next transaction ID completes the 32 bits of xmin.
WHERE next.xid - ((next.xid - recorded_by::text::bigint) & 4294967295) < $4
