-- Releases held dead letters that are the first open ones of their aggregates. Only a DELETE leaves such, because
-- closing a dead letter releases the next one in the same transaction.
-- $1 consumer, $2 the most aggregates
WITH first AS MATERIALIZED (
  SELECT pg_catalog.min(id) AS id, scope, pg_catalog.min(id) FILTER (WHERE status = 'held') AS first_held,
    pg_catalog.min(pg_catalog.min(id)) OVER of_key AS first_of_key,
    pg_catalog.min(pg_catalog.min(id)) FILTER (WHERE scope IS NULL) OVER of_key AS first_without_scope
  FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND key IS NOT NULL AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
    AND error_code IS DISTINCT FROM 'version_gap' AND holds_key
  GROUP BY key, scope
  WINDOW of_key AS (PARTITION BY key)
), orphan AS MATERIALIZED (
  SELECT id FROM walpost.consumer_dead_letter
  WHERE id = ANY (ARRAY(
    SELECT id FROM first
    -- A dead letter without a scope belongs to each aggregate of its key.
    WHERE id = first_held AND id <= CASE WHEN scope IS NULL THEN first_of_key ELSE coalesce(first_without_scope, id) END
    LIMIT $2))
  -- All topics share this connection, so it waits for no worker or operator.
  FOR UPDATE SKIP LOCKED
)
SELECT walpost.consumer_release(id) AS released FROM orphan
