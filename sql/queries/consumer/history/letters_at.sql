-- Finds the dead letters that were made of the records at some offsets, in any partition and under any name.
-- $1 consumer, $2 offsets
SELECT id, partition, "offset", record_at, status, error_code FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND "offset" = ANY ($2)
