-- Stores a partition's position and a new fencing token, as the last statement of a transaction.
-- $1 consumer, $2 partition, $3 first offset that is not settled, $4 token
UPDATE walpost.consumer_position SET next_offset = $3, token = $4, updated_at = pg_catalog.clock_timestamp()
WHERE consumer = $1 AND partition = $2
