-- Lists the columns of a table that marking must not change, each with its use. `subject` is the used column or the index.
-- It differs from `name` if the used column is generated from that one. Partitions can number their columns differently.
-- $1 the table's OID, $2 the mapped columns, $3 the column of `order_by`
WITH RECURSIVE tree (oid) AS (
    SELECT $1
    UNION SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = tree.oid
      JOIN pg_catalog.pg_class c ON c.oid = i.inhrelid AND c.relispartition),
  -- A stored expression names each column that it reads after `:varattno`, and the whole row as 0.
  used (name, use, subject) AS (
    SELECT $3, 'order_by', $3
    UNION SELECT name, 'mapping', name FROM pg_catalog.unnest($2) AS name
    UNION SELECT a.attname::text, 'partition_key', a.attname::text
      FROM tree JOIN pg_catalog.pg_partitioned_table p ON p.partrelid = tree.oid
        JOIN pg_catalog.pg_attribute a ON a.attrelid = tree.oid AND a.attnum > 0
      WHERE a.attnum = ANY (p.partattrs) OR p.partexprs::text ~ (':varattno (0|' || a.attnum || ') ')
    UNION SELECT a.attname::text, 'unique_index', i.indexrelid::pg_catalog.regclass::text
      FROM tree JOIN pg_catalog.pg_index i ON i.indrelid = tree.oid
        JOIN pg_catalog.pg_class c ON c.oid = i.indexrelid AND NOT c.relispartition
        JOIN pg_catalog.pg_attribute a ON a.attrelid = tree.oid AND a.attnum > 0
      WHERE (i.indisunique OR i.indisexclusion) AND i.indpred::text ~ (':varattno (0|' || a.attnum || ') '))
SELECT a.attname::text AS name, used.use, used.subject
FROM used
  JOIN pg_catalog.pg_attribute u ON u.attrelid = $1 AND u.attname = used.name AND u.attnum > 0 AND NOT u.attisdropped
  LEFT JOIN pg_catalog.pg_attrdef d ON d.adrelid = $1 AND d.adnum = u.attnum AND u.attgenerated <> ''
  JOIN pg_catalog.pg_attribute a ON a.attrelid = $1 AND (a.attnum = u.attnum OR d.adbin::text ~ (':varattno ' || a.attnum || ' '))
WHERE a.attnum > 0
ORDER BY a.attnum, used.use DESC, used.subject
