-- Returns the server's estimates for the table with its partitions. A table that was never analysed has only its count
-- of live rows.
--
-- $1 the outbox table
SELECT coalesce(sum(CASE WHEN c.reltuples < 0 THEN pg_catalog.pg_stat_get_live_tuples(c.oid) ELSE c.reltuples END), 0)::int8 AS rows,
  coalesce(sum(pg_catalog.pg_stat_get_dead_tuples(c.oid)), 0)::int8 AS dead_rows,
  coalesce(sum(pg_catalog.pg_total_relation_size(c.oid)), 0)::int8 AS bytes
FROM pg_catalog.pg_class c
WHERE c.relkind = 'r'
  AND c.oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
