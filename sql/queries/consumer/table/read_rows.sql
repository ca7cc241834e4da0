-- Finds the rows of some keys or ids. Column number is the index in $1, from 1.
-- In braces: the table, its unique column, that column's type and collation, and its version column or NULL.
-- $1 the keys or ids, as text
SELECT e.number, found.version::bigint AS version
FROM pg_catalog.unnest($1) WITH ORDINALITY AS e (value, number), LATERAL (
  -- A domain over an enum has no operator of its own.
  SELECT {version} AS version FROM {table} AS t WHERE t.{unique}::{cast}{collate} = e.value::{cast} LIMIT 1) AS found
