-- Lists the events of the open and the ignored dead letters.
-- $1 consumer
SELECT coalesce(shared_id, event_id) AS event_id, key FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND status <> 'resolved' /* after Resolve */
