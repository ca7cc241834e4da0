-- Reads what a rewind needs of each partition. Handler http also settles records above the position, so column
-- settled_end can be higher. Times are in milliseconds.
-- $1 consumer
SELECT p.partition, p.next_offset, p.token, p.gaps_accepted > 0 AS has_accepted_gap,
  (extract(epoch FROM p.added_at) * 1000)::bigint AS added_at,
  greatest(p.next_offset, i.last_offset + 1) AS settled_end
FROM walpost.consumer_position p LEFT JOIN (
  SELECT partition, pg_catalog.max("offset") AS last_offset FROM walpost.inbox WHERE consumer = $1 GROUP BY partition
) AS i USING (partition)
WHERE p.consumer = $1
