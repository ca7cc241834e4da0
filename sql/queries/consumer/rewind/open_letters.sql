-- Counts the open dead letters from the starts of a rewind on, and returns the id of the first.
-- $1 consumer; for each partition: $2 number, $3 first offset of the range
SELECT pg_catalog.count(*) AS count, pg_catalog.min(d.id) AS first_id
FROM walpost.consumer_dead_letter d
  JOIN ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) AS s (partition, start) USING (partition)
WHERE d.consumer = $1 AND d."offset" >= s.start AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
