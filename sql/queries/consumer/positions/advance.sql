-- Stores a partition's position and a new fencing token, as the last statement of a transaction. Returns the row's
-- new address.
-- $1 the address that the lock has returned, $2 first offset that is not settled, $3 token
WITH advanced AS (
  UPDATE walpost.consumer_position SET next_offset = $2, token = $3, updated_at = pg_catalog.clock_timestamp()
  WHERE ctid = $1 RETURNING ctid AS address
)
SELECT pg_catalog.max(address) AS address,
  -- The commit is already on its way, so only an error keeps the effects from committing without their position.
  1 / pg_catalog.count(*),
  -- The commit runs the application's deferred triggers.
  -- shared: the role's planner settings
  ARRAY[pg_catalog.set_config('plan_cache_mode', NULL, true), pg_catalog.set_config('enable_seqscan', NULL, true),
    pg_catalog.set_config('jit', NULL, true)]
  -- end
FROM advanced
