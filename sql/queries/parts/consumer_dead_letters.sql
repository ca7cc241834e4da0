-- The dead letters of consumers, with the columns of walpost.dead_letter.
-- This is no view, because the sessions of commands read none.
SELECT d.id, d.consumer AS slot, ''::text AS outbox, d.event_id, NULL::integer AS life,
  NULL::pg_catalog.pg_lsn AS position_lsn, NULL::integer AS position_ordinal, d.record_at AS committed_at,
  coalesce(p.topic, '') AS topic, d.partition, d."offset", d.key, d.headers, d.value AS payload, NULL::jsonb AS raw,
  (extract(epoch FROM d.record_at) * 1000)::bigint AS record_ms,
  d.status, d.error_class, d.error_code, d.error_text, d.error_summary, d.attempts,
  d.first_failed_at, d.last_failed_at, d.next_retry_at, d.held_behind, d.acted_by, d.acted_at, d.is_emptied,
  d.value IS NULL OR d.has_delete_type AS is_tombstone
FROM walpost.consumer_dead_letter d
  LEFT JOIN walpost.consumer_position p ON p.consumer = d.consumer AND p.partition = d.partition
