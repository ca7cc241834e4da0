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
