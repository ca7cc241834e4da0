-- Reads the position of each partition.
-- $1 consumer
SELECT partition, next_offset FROM walpost.consumer_position WHERE consumer = $1
