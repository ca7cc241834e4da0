-- Locks a partition for one transaction. Returns no row if its fencing token has changed.
-- $1 consumer, $2 partition, $3 token, $4 the row's last known address, $5 whether to look for due dead letters
SELECT p.address, (extract(epoch FROM p.forgotten) * 1000)::bigint AS forgotten, $5 AND
  \include parts/may_have_due.sql
FROM (
  -- No index serves this form of the comparison, so the row is read by its address.
  SELECT * FROM (SELECT ctid AS address, consumer, partition, forgotten FROM walpost.consumer_position
    WHERE ctid = $4 AND (consumer, partition, token) IS NOT DISTINCT FROM ($1, $2, $3) FOR UPDATE) AS by_address
  UNION ALL
  -- This runs only after a miss. It reads every version of the row that an old snapshot keeps.
  SELECT * FROM (SELECT ctid, consumer, partition, forgotten FROM walpost.consumer_position
    WHERE consumer = $1 AND partition = $2 AND token = $3 FOR UPDATE) AS by_key
  LIMIT 1
) AS p
