-- Names a page of the dead letters that are to be sent. A resend has the table and the position of its event's dead letter, if the
-- stream passes over that row.
-- $1 slot, $2 the id after which the page begins, $3 ids that are in flight, $4 its size
SELECT d.id, coalesce(o.outbox, d.outbox) AS outbox, d.topic, d.key, d.position_lsn IS NULL AS is_resend, coalesce(d.life, o.life) AS life,
  coalesce(d.position_lsn, o.position_lsn)::text AS position_lsn, coalesce(d.position_ordinal, o.position_ordinal) AS position_ordinal
FROM walpost.dead_letter d
  LEFT JOIN LATERAL (
    SELECT * FROM (SELECT * FROM walpost.dead_letter WHERE d.position_lsn IS NULL AND event_id = d.event_id OFFSET 0) o
    WHERE o.slot = d.slot AND o.id < d.id AND o.position_lsn IS NOT NULL AND d.outbox IN (o.outbox, '')
    ORDER BY o.id DESC LIMIT 1
  ) o ON o.status <> 'resolved'
WHERE d.slot = $1 AND d.status = 'replaying' AND d.id > $2 AND d.id <> ALL ($3) AND NOT
  \include parts/awaits_resend.sql
ORDER BY d.id
LIMIT $4
