-- Sets the planner up for walpost's prepared statements. A plan that is made while a table is small must still use an
-- index. These are no start-up options, because a reset could then not restore the role's values for its function.
-- $1 whether the settings end with the transaction
SELECT pg_catalog.set_config('plan_cache_mode', 'force_generic_plan', $1),
  pg_catalog.set_config('enable_seqscan', 'off', $1), pg_catalog.set_config('jit', 'off', $1)
