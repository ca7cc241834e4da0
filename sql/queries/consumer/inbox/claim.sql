-- Inserts events into the inbox, and returns the offsets of those that were not there yet. The fixed order
-- prevents deadlocks: an event without a key may be claimed in several partitions at once.
-- $1 consumer, $2 partition; for each event: $3 name, $4 offset, $5 time in milliseconds, $6 hash of the key, $7 scope
INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, key_hash, scope)
SELECT $1, e.id, $2, e."offset", pg_catalog.to_timestamp(e.at / 1000::pg_catalog.float8), e.key_hash, e.scope
FROM ROWS FROM (pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5), pg_catalog.unnest($6),
  pg_catalog.unnest($7))
  AS e (id, "offset", at, key_hash, scope)
ORDER BY e.id, e."offset"
ON CONFLICT DO NOTHING RETURNING "offset"
