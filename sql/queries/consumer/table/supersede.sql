-- Resolves the failed dead letters below the versions that this transaction has written. One that another worker has
-- locked is being retried, and is found stale there.
-- $1 consumer, $2 keys, $3 the table's scope, $4 the written version of each key
UPDATE walpost.consumer_dead_letter
SET status = 'resolved' /* after Resolve */, next_retry_at = NULL, error_code = 'superseded',
  error_text = pg_catalog.format('a higher version of its key was written. It had failed with %s: %s', error_code, error_text),
  error_summary = pg_catalog.format('a higher version of its key was written. It had failed with %s', error_code)
WHERE id = ANY (ARRAY(
  SELECT lower.id FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($4)) AS e (key, version), LATERAL (SELECT d.id
    -- shared: failed dead letters of a key
    FROM walpost.consumer_dead_letter d
    WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key AND NOT d.holds_key
      AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND coalesce(d.scope = $3, true)
    -- end
      AND d.version < e.version
    ORDER BY d.version OFFSET 0 FOR UPDATE SKIP LOCKED) AS lower))
