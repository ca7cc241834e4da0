-- Reads the highest position that each partition has had. After a rewind that is more than its present one.
-- $1 consumer
SELECT partition, greatest(next_offset, rewound_from) AS next_offset FROM walpost.consumer_position WHERE consumer = $1
