-- Names those of these dead letters that are ignored, and the originals that resends among them have closed.
-- $1 slot, $2 ids
SELECT id, outbox, topic, key, false AS is_resend, life, position_lsn::text, position_ordinal
FROM walpost.dead_letter
WHERE slot = $1 AND status = 'ignored' AND key IS NOT NULL AND position_lsn IS NOT NULL
  AND id = ANY ($2 || ARRAY(
    SELECT o.id FROM walpost.dead_letter r, LATERAL (SELECT id FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
    WHERE r.id = ANY ($2) AND r.position_lsn IS NULL AND r.status = 'resolved'))
