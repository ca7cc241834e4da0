-- Calls the handler's function for each event, in order. Its quoted name replaces the word in braces.
-- For each event: $1 id, $2 type, $3 key, $4 time in milliseconds, $5 headers, $6 value, $7 partition, $8 offset
-- The select list is evaluated in order, so each row has the time that its event took.
SELECT pg_catalog.clock_timestamp() AS began,
  {function}(ROW(e.id, e.type, e.key, pg_catalog.to_timestamp(e.at / 1000::pg_catalog.float8), e.headers,
  pg_catalog.convert_from(e.value, 'UTF8')::pg_catalog.jsonb, e.partition, e."offset")::walpost.event)
  -- The prepared statement keeps its result type if the function is replaced by one with another.
  IS NULL,
  pg_catalog.clock_timestamp() AS ended
FROM ROWS FROM (pg_catalog.unnest($1), pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4),
  pg_catalog.unnest($5), pg_catalog.unnest($6), pg_catalog.unnest($7), pg_catalog.unnest($8))
  AS e (id, type, key, at, headers, value, partition, "offset")
-- This runs once, before the first call.
WHERE (SELECT
  -- shared: the role's planner settings
  ARRAY[pg_catalog.set_config('plan_cache_mode', NULL, true), pg_catalog.set_config('enable_seqscan', NULL, true),
    pg_catalog.set_config('jit', NULL, true)]
  -- end
) IS NOT NULL
