-- Shows the held dead letters of a key as waiting behind a resend that has just failed, if its original is one of them. Only
-- operators read that column, so the first thousand are enough, and locked ones are left out.
-- $1 id
UPDATE walpost.dead_letter SET held_behind = $1
WHERE id = ANY (ARRAY(
  SELECT d.id
  FROM walpost.dead_letter r,
    LATERAL (SELECT * FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o,
    LATERAL (
      SELECT id FROM walpost.dead_letter
      WHERE slot = o.slot AND pg_catalog.sha256(key) = pg_catalog.sha256(o.key) AND key = o.key AND topic = o.topic AND status = 'held'
        AND (life, position_lsn, position_ordinal) >= (o.life, o.position_lsn, o.position_ordinal)
      ORDER BY life, position_lsn, position_ordinal LIMIT 1000
      FOR UPDATE SKIP LOCKED) d
  WHERE r.id = $1 AND r.position_lsn IS NULL AND o.slot = r.slot AND o.id < r.id AND r.outbox IN (o.outbox, '') AND o.status = 'held'))
