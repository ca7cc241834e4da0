-- Returns a row if the consumer has a dead letter, open or closed. It says whether an open one holds no key.
-- $1 consumer
SELECT (SELECT true FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND NOT holds_key
  ORDER BY pg_catalog.sha256(key), version LIMIT 1) IS NOT NULL AS has_failed_keys
FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1
