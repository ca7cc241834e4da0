-- Finds the entries of the inbox that were made of the records at some offsets, in any partition and under any name.
-- $1 consumer, $2 offsets
SELECT partition, "offset", record_at FROM walpost.inbox WHERE consumer = $1 AND "offset" = ANY ($2)
