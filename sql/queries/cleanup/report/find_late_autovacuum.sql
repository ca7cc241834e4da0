-- Returns the table, or its largest partition, if autovacuum waits for more than a tenth of its rows and for more than $2.
--
-- $1 the outbox table, $2 a number of dead rows
SELECT (factor * reltuples)::int8 AS awaited_rows, oid::pg_catalog.regclass::text AS name
FROM (
  SELECT c.oid, c.reltuples, coalesce(
    (SELECT option_value FROM pg_catalog.pg_options_to_table(c.reloptions) WHERE option_name = 'autovacuum_vacuum_scale_factor'),
    pg_catalog.current_setting('autovacuum_vacuum_scale_factor'))::float8 AS factor
  FROM pg_catalog.pg_class c
  WHERE c.relkind = 'r'
    AND c.oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
) AS t
WHERE factor > 0.1 AND factor * reltuples > $2 ORDER BY reltuples DESC LIMIT 1
