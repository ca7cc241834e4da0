-- Stores why dead_letters.guard has stopped the consumer, in the newest failed dead letter that no operator has
-- acted on. Its replay or ignore lifts the stop.
-- $1 consumer, $2 reason, $3 whether to prefer a dead letter that `replay --all` reaches
UPDATE walpost.consumer_dead_letter SET halt_reason = $2
WHERE id = (
  SELECT id FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
    AND error_code IS NOT NULL AND error_code IS DISTINCT FROM 'version_gap' AND acted_at IS NULL
  ORDER BY $3 AND
    \include parts/needs_decision.sql
    , id DESC
  LIMIT 1)
RETURNING id, error_code
