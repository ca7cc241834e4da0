-- Finds the dead letters that a consumer has stored under a longer form of an event id. An exact match takes precedence.
-- $1 consumer, $2 event id
SELECT ARRAY(
  SELECT id FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND shared_id = $2 AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = $2)
) AS ids
