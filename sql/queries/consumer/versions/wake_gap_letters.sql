-- Makes the dead letters due that have waited for a version which is now applied.
-- $1 consumer; for each aggregate: $2 key, $3 scope, $4 the version after the applied one
UPDATE walpost.consumer_dead_letter SET next_retry_at = pg_catalog.clock_timestamp()
-- No partial index matches this form of the condition, so the primary key is used.
WHERE status IS NOT DISTINCT FROM 'pending' AND next_retry_at IS NULL AND id = ANY (ARRAY(
  SELECT woken.id
  FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4)) AS e (key, scope, next),
    LATERAL (SELECT d.id FROM walpost.consumer_dead_letter d
      WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key
        AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND d.error_code = 'version_gap'
        AND d.version <= e.next AND coalesce(d.scope = e.scope, true)
      -- Only the index of the key has this order. Without it the planner may read all dead letters for each key.
      ORDER BY d.version, d.id OFFSET 0) AS woken))
