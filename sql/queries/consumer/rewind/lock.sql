-- Locks all partitions against workers, the clean-up and operators, and returns their fencing tokens.
-- $1 consumer
SELECT partition, token FROM walpost.consumer_position WHERE consumer = $1 ORDER BY partition FOR UPDATE
