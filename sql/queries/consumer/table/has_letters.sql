-- Returns a row if the consumer has a dead letter, open or closed.
-- $1 consumer
SELECT FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1
