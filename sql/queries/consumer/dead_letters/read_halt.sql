-- Returns the dead letter that keeps the consumer stopped after dead_letters.guard, if there is one.
-- $1 consumer
SELECT id, halt_reason, coalesce(error_code, '') AS error_code FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
  AND halt_reason IS NOT NULL AND acted_at IS NULL
ORDER BY id LIMIT 1
