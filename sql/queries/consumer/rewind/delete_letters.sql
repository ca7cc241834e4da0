-- Deletes some ignored dead letters.
-- $1 consumer, $2 the names of their events
DELETE FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($2) AND status = 'ignored'
