-- Returns a row if a partition of the handler's table is unlogged. Unlike pg_partition_tree, it locks none.
-- $1 schema, $2 name
WITH RECURSIVE tree (oid) AS (
  SELECT r.oid FROM pg_catalog.pg_class r JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace
  WHERE n.nspname = $1::pg_catalog.name AND r.relname = $2::pg_catalog.name
  UNION ALL
  SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = tree.oid)
SELECT FROM tree JOIN pg_catalog.pg_class r USING (oid) WHERE r.relispartition AND r.relpersistence = 'u' LIMIT 1
