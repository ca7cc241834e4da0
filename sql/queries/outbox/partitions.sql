-- Lists the partitions of a table, at all levels. pg_partition_tree would wait for any DDL on a partition.
-- $1: the table's OID
WITH RECURSIVE below (partition) AS (
  SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = $1
  UNION SELECT i.inhrelid FROM below JOIN pg_catalog.pg_inherits i ON i.inhparent = below.partition
)
SELECT partition FROM below
