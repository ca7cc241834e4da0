-- Lists the recent entries of the inbox. It leaves out those whose ignored dead letter may have been removed.
-- $1 consumer, $2 the earliest time in milliseconds, $3 seconds for which closed dead letters are kept
SELECT event_id, scope, key_hash, record_at FROM walpost.inbox
WHERE consumer = $1
  AND processed_at >= greatest(pg_catalog.to_timestamp($2 / 1000.0), pg_catalog.now() - $3 * interval '1 second')
