-- Stores an event as a dead letter. If its position has a resolved one, that is opened again. Any other one stays as it is, so the
-- statement can be repeated.
-- $1 slot, $2 generation, $3 table, $4 event id, $5 LSN, $6 ordinal, $7 commit time in microseconds since 2000,
-- the record: $8 topic, $9 partition, $10 key, $11 headers, $12 timestamp, $13 payload; $14 the row, if it gives no record,
-- $15 status, the error: $16 class, $17 code, $18 text; $19 seconds until the next attempt,
-- the dead letter that holds it: $20 generation, $21 LSN, $22 ordinal; $23 order_by, $24 source_row, $25 the mapping's fingerprint,
-- $26 the error's summary
INSERT INTO walpost.dead_letter AS d (
  slot, life, outbox, event_id, position_lsn, position_ordinal, committed_at,
  topic, partition, key, headers, record_ms, payload, raw,
  status, error_class, error_code, error_text, error_summary, first_failed_at, last_failed_at, next_retry_at,
  order_by, source_row, mapped_by, held_behind)
SELECT
  $1, $2, $3, $4, $5::text::pg_catalog.pg_lsn, $6, '2000-01-01 00:00:00+00'::timestamptz + $7::bigint * interval '1 microsecond',
  $8, $9, $10, $11::jsonb, $12, $13, $14::jsonb,
  $15, $16, $17, $18, $26, f.at, f.at, pg_catalog.clock_timestamp() + $19::float8 * interval '1 second',
  $23, $24::jsonb, $25, (
    SELECT c.id FROM walpost.dead_letter c
    WHERE c.slot = $1 AND c.life = $20 AND c.position_lsn = $21::text::pg_catalog.pg_lsn AND c.position_ordinal = $22)
FROM (SELECT CASE WHEN $16::text IS NOT NULL THEN pg_catalog.clock_timestamp() END AS at) f
ON CONFLICT (slot, life, position_lsn, position_ordinal) DO UPDATE SET
  status = excluded.status, attempts = 0, next_retry_at = excluded.next_retry_at, held_behind = excluded.held_behind,
  error_class = excluded.error_class, error_code = excluded.error_code, error_text = excluded.error_text,
  error_summary = excluded.error_summary,
  first_failed_at = coalesce(d.first_failed_at, excluded.first_failed_at), last_failed_at = excluded.last_failed_at,
  topic = excluded.topic, partition = excluded.partition, key = excluded.key, headers = excluded.headers,
  record_ms = excluded.record_ms, payload = excluded.payload, raw = excluded.raw,
  source_row = excluded.source_row, mapped_by = excluded.mapped_by
WHERE d.status = 'resolved' /* allows FailAgain */
RETURNING d.id, d.attempts, d.first_failed_at, d.last_failed_at
