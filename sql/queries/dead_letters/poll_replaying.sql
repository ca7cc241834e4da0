-- Names a page of the dead letters that are to be sent.
-- $1 slot, $2 the id after which the page begins, $3 ids that are in flight, $4 its size
SELECT id, outbox, topic, key, life, position_lsn::text, position_ordinal
FROM walpost.dead_letter d
WHERE slot = $1 AND status = 'replaying' AND id > $2 AND id <> ALL ($3) AND NOT
  -- shared: awaits resend
  -- Dead letter d gives way to its resend. Once that has failed, only a held one goes on waiting: nobody has asked for it.
  EXISTS (
    SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) r
    WHERE d.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > d.id AND r.slot = d.slot AND r.outbox IN (d.outbox, '')
      AND (r.status = 'pending' OR r.status = 'replaying' OR r.status = 'held' OR r.status = 'dead' AND d.status = 'held'))
  -- end
ORDER BY id
LIMIT $4
