-- Reads the prefetch of the last subscription to the queue, and how many in a row have not moved the position.
-- $1 consumer
SELECT p.next_offset, coalesce(s.prefetch, 0) AS prefetch,
  CASE WHEN s.next_offset = p.next_offset THEN s.attempts ELSE 0 END AS attempts
FROM walpost.consumer_position p LEFT JOIN walpost.consumer_subscription s USING (consumer) WHERE consumer = $1
