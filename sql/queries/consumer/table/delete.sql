-- Deletes the rows of some keys. Returns a row if a policy has kept any, which raises no error.
-- In braces: the table, its unique column, that column's type and collation, and whether row-level security applies.
-- $1 the keys, as text
WITH deleted AS (
  DELETE FROM {table} AS t
  WHERE t.{unique}::{cast}{collate} = ANY (ARRAY(SELECT value::{cast} FROM pg_catalog.unnest($1) AS value))
  -- This runs once, before the table's triggers.
  AND (SELECT
  -- shared: the role's planner settings
  ARRAY[pg_catalog.set_config('plan_cache_mode', NULL, true), pg_catalog.set_config('enable_seqscan', NULL, true),
    pg_catalog.set_config('jit', NULL, true)]
  -- end
  ) IS NOT NULL
  RETURNING true
)
SELECT WHERE {has_policies} AND (SELECT pg_catalog.count(*) FROM deleted) < (
  SELECT pg_catalog.count(*) FROM {table} AS t
  WHERE t.{unique}::{cast}{collate} = ANY (ARRAY(SELECT value::{cast} FROM pg_catalog.unnest($1) AS value)))
