-- Column details: what is shown of the publisher's dead letter l and of its resends, as JSON.
(SELECT pg_catalog.row_to_json(shown) FROM (
  SELECT l.id, l.slot, l.outbox, l.event_id, l.position_lsn, l.position_ordinal, l.committed_at, l.topic, l.partition,
    NULL AS "offset", l.record_ms, l.status, l.error_class, l.error_code, l.error_text, l.error_summary, l.attempts,
    l.first_failed_at, l.last_failed_at, l.next_retry_at, l.held_behind, l.acted_by, l.acted_at, l.life,
    l.from_table IS TRUE AS from_table, (
      SELECT pg_catalog.json_build_object(
        'published', pg_catalog.min(r.id) FILTER (WHERE r.id > l.id AND r.status = 'resolved'),
        'open', pg_catalog.max(r.id) FILTER (WHERE r.id > l.id AND r.status IN ('pending', 'replaying', 'held', 'dead') /* open */),
        'is_corrected', pg_catalog.bool_or(
          \include parts/is_correction.sql
        ) IS TRUE)
      FROM (SELECT id, slot, outbox, status, position_lsn, from_table FROM walpost.dead_letter WHERE event_id = l.event_id OFFSET 0) r
      WHERE r.slot = l.slot AND r.position_lsn IS NULL AND r.outbox IN (l.outbox, '')
    ) AS resends) shown) AS details
