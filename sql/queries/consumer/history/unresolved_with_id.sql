-- Lists the open and the ignored dead letters that have one of these event ids under a longer name.
-- $1 consumer, $2 ids
SELECT event_id AS name, scope, record_at, id, partition, "offset", status, error_code,
  NULL::integer AS key_hash, NULL::integer AS row_partition
FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND shared_id = ANY ($2) AND status <> 'resolved' /* after Resolve */
ORDER BY id LIMIT 100
