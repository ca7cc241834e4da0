-- Returns a row if a partition has not reached the position that it had before a rewind.
-- $1 consumer
SELECT FROM walpost.consumer_position WHERE consumer = $1 AND next_offset < rewound_from LIMIT 1
