-- Returns a row if the partition was added to the topic after the consumer's first start.
-- $1 consumer, $2 partition
SELECT FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND added_at IS NOT NULL
