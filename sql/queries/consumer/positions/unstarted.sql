-- Reads the positions if no worker has owned any of them yet.
-- $1 consumer
SELECT partition, next_offset FROM walpost.consumer_position
WHERE consumer = $1 AND NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1 AND token <> 0)
