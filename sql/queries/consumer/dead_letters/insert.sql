-- Stores a new dead letter, unless its event has one.
-- The event:  $1 consumer, $2 name in the inbox, $3 id if that differs, $4 type, $5 scope, $6 version
-- The record: $7 partition, $8 offset, $9 key, $10 headers, $11 value, $12 time in milliseconds
-- The error:  $13 class, $14 code, $15 text, $16 summary; all NULL if it is only held
-- The retry:  $17 whether it is only held behind its key, $18 status otherwise, $19 seconds until the retry, or NULL
-- The key:    $20 whether it holds its key, $21 whether its type is in delete_types
INSERT INTO walpost.consumer_dead_letter (
  consumer, event_id, shared_id, event_type, scope, version,
  partition, "offset", key, headers, value, record_at,
  error_class, error_code, error_text, error_summary,
  status, held_behind, replaying_since, first_failed_at, last_failed_at, next_retry_at, holds_key, has_delete_type)
SELECT $1, $2, $3, $4, $5, $6,
  $7, $8, $9, $10, $11, pg_catalog.to_timestamp($12 / 1000.0),
  $13, $14, $15, $16,
  -- The dead letter that held the key may have been closed since the lookup.
  CASE WHEN NOT $17 THEN $18 WHEN first.id IS NULL THEN 'replaying' /* after Release */ ELSE 'held' END AS status,
  CASE WHEN $17 THEN first.id END AS held_behind,
  pg_catalog.clock_timestamp() AS replaying_since,
  CASE WHEN NOT $17 THEN pg_catalog.clock_timestamp() END AS first_failed_at,
  CASE WHEN NOT $17 THEN pg_catalog.clock_timestamp() END AS last_failed_at,
  pg_catalog.clock_timestamp() + $19 * interval '1 second' AS next_retry_at, $20, $21
FROM (SELECT (
  -- The first open dead letter of the aggregate is locked. After partitions were added, another worker may be
  -- about to close it, and would not release a row that it cannot see yet.
  SELECT d.id
  \include parts/first_holding_dead_letter.sql
  FOR SHARE
) AS id FROM (SELECT $9, $5) AS e (key, scope) OFFSET 0) AS first
ON CONFLICT (consumer, event_id) DO NOTHING
