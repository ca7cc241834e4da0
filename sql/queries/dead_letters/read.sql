-- Reads dead letters with their content. A payload over 16 MiB is left out, and is then read in parts.
-- $1 ids, $2 source_row is also wanted of those that have a record
SELECT id, outbox, topic, key, life, position_lsn::text, position_ordinal, event_id, status, attempts, error_class,
  (extract(epoch FROM committed_at) * 1000000)::bigint - 946684800000000 AS committed_micros,
  headers, record_ms, partition, raw, mapped_by,
  CASE WHEN pg_catalog.octet_length(payload) <= 16777216 THEN payload END AS payload,
  pg_catalog.octet_length(payload) AS payload_bytes,
  CASE WHEN $2 OR raw IS NOT NULL THEN source_row END AS source_row,
  CASE WHEN mapped_by IS NULL THEN source_row ->> 'obstacle' END AS obstacle
FROM walpost.dead_letter
WHERE id = ANY ($1)
