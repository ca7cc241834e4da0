-- Column details: what is shown of a consumer's dead letter l, as JSON.
(SELECT pg_catalog.row_to_json(shown) FROM (
  SELECT l.id, l.slot, l.outbox, l.event_id, l.position_lsn, l.position_ordinal, l.committed_at, l.topic, l.partition,
    l."offset", l.record_ms, l.status, l.error_class, l.error_code, l.error_text, l.error_summary, l.attempts,
    l.first_failed_at, l.last_failed_at, l.next_retry_at, l.held_behind, l.acted_by, l.acted_at, l.life, l.is_emptied) shown) AS details
