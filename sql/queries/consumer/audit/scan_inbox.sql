-- Lists the recent entries of the inbox.
-- $1 consumer, $2 the earliest time in milliseconds
SELECT event_id, scope, key_hash, record_at FROM walpost.inbox
WHERE consumer = $1 AND processed_at >= pg_catalog.to_timestamp($2 / 1000.0)
