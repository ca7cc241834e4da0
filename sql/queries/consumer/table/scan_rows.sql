-- Lists the keys or ids of the table, with their versions.
-- In braces: the table, its unique column, and its version column or NULL.
-- $1 the most rows
SELECT t.{unique}::pg_catalog.text AS value, {version}::bigint AS version FROM {table} AS t WHERE t.{unique} IS NOT NULL LIMIT $1
