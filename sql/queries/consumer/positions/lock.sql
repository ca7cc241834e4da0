-- Locks a partition for one transaction. Returns no row if its fencing token has changed.
-- $1 consumer, $2 partition, $3 token
SELECT FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $3 FOR UPDATE
