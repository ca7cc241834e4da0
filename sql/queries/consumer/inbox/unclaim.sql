-- Removes events from the inbox that this transaction has inserted.
-- $1 consumer, $2 their names
DELETE FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($2)
