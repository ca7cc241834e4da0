-- Deletes the rows of some keys.
-- In braces: the table, its unique column, and that column's type.
-- $1 the keys, as text
DELETE FROM {table} AS t
WHERE t.{unique}::{cast} = ANY (ARRAY(SELECT value::{cast} FROM pg_catalog.unnest($1) AS value))
-- This runs once, before the table's triggers.
AND (SELECT
  -- shared: the role's planner settings
  ARRAY[pg_catalog.set_config('plan_cache_mode', NULL, true), pg_catalog.set_config('enable_seqscan', NULL, true),
    pg_catalog.set_config('jit', NULL, true)]
  -- end
) IS NOT NULL
