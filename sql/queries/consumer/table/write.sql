-- Writes one row for each element of the arrays, in their order. Returns the indexes, from 1, of those that the table
-- has dropped. The assignment checks lengths and domains.
-- In braces: the table, the columns, their casts, a call of unnest for each parameter, the unique column, its type, the
-- number of its parameter, and what happens at a conflict.
-- $1 and on: one array of text for each column
WITH written AS (
  INSERT INTO {table} AS t ({columns})
  SELECT {casts} FROM (SELECT {arrays}) AS e
  -- This runs once, before the table's triggers.
  WHERE (SELECT
  -- shared: the role's planner settings
  ARRAY[pg_catalog.set_config('plan_cache_mode', NULL, true), pg_catalog.set_config('enable_seqscan', NULL, true),
    pg_catalog.set_config('jit', NULL, true)]
  -- end
  ) IS NOT NULL
  ON CONFLICT ({unique}) {action}
  RETURNING t.{unique}::{cast} AS value
)
SELECT number FROM (
  SELECT number, value::{cast} AS value, pg_catalog.row_number() OVER (PARTITION BY value ORDER BY number) AS rank
  FROM pg_catalog.unnest(${parameter}) WITH ORDINALITY AS e (value, number)
  OFFSET 0
) AS sent
-- Usually all were written, and nothing else is computed.
WHERE (SELECT pg_catalog.count(*) FROM written) < pg_catalog.cardinality(${parameter})
  AND (rank > 1 OR value NOT IN (SELECT value FROM written))
