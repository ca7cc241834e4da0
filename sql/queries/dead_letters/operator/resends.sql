-- Reads the resends in which one of these dead letters is the request or the original.
-- $1 slot, $2 ids
SELECT r.id AS request, r.status AS request_status, o.id AS original, o.status AS original_status,
  (o.topic = '' OR o.error_code = 'topic_invalid' OR o.error_class = 'setup') IS TRUE AS had_unusable_topic
FROM walpost.dead_letter r,
  LATERAL (SELECT id, status, slot, outbox, position_lsn, topic, error_class, error_code
    FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
WHERE r.slot = $1 AND r.life IS NULL AND r.error_class = 'resend'
  AND o.slot = r.slot AND r.outbox IN ('', o.outbox) AND o.position_lsn IS NOT NULL
  AND (r.id = ANY ($2) OR o.id = ANY ($2))
ORDER BY r.id, o.id
