-- Lets the coverage of an outbox table apply to the partition that was this table until it was attached. Clean-up then removes
-- its published rows when they are old enough, and still keeps those from before the slot. Returns a row if the former table is a partition.
-- $1 the former table's oid, $2 the oids of the configured tables
WITH line AS (
  SELECT relid::pg_catalog.oid AS oid FROM pg_catalog.pg_partition_ancestors($1)
), next AS (
  SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint AS xid
), former AS (
  -- As walpost.attached, which the role may have no right to call.
  SELECT c.oid, c.relkind, (SELECT pg_catalog.max(next.xid - ((next.xid - i.xmin::text::bigint) & 4294967295)) + 1
    FROM pg_catalog.pg_inherits i, next WHERE i.inhrelid IN (SELECT oid FROM line)) AS attached
  FROM pg_catalog.pg_class c
  WHERE c.oid = $1 AND EXISTS (SELECT FROM line WHERE oid = ANY ($2))
), recorded AS (
  -- The partitions of a partitioned one may have been attached with rows of their own.
  INSERT INTO walpost.covered_partition (partition, attached, since_xid, above)
  SELECT oid, attached::text::pg_catalog.xid8, '0', '' FROM former WHERE relkind = 'r'
  ON CONFLICT (partition) DO UPDATE SET attached = excluded.attached, since_xid = '0', above = '', order_by = NULL
)
SELECT FROM former
