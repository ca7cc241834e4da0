-- Finds the rows of some keys, and says which of their columns have a value. Column number is the index in $1, from 1.
-- In braces: the table, its unique column, that column's type and collation, its version column, and a test for each column.
-- $1 the keys, as text
SELECT e.number, found.version::bigint AS version, found.is_filled
FROM pg_catalog.unnest($1) WITH ORDINALITY AS e (value, number), LATERAL (
  SELECT {version} AS version, ARRAY[{tests}] AS is_filled
  FROM {table} AS t WHERE t.{unique}::{cast}{collate} = e.value::{cast} LIMIT 1) AS found
