-- Dead letter d gives way to its resend. Once that has failed, only a held one goes on waiting: nobody has asked for it.
EXISTS (
  SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) r
  WHERE d.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > d.id AND r.slot = d.slot AND r.outbox IN (d.outbox, '')
    AND (r.status = 'pending' OR r.status = 'replaying' OR r.status = 'held' OR r.status = 'dead' AND d.status = 'held'))
