-- A resend was published in the place of dead letter l.
EXISTS (
  SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = l.event_id OFFSET 0) r
  WHERE l.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > l.id AND r.slot = l.slot AND r.outbox IN (l.outbox, '')
    AND r.status = 'resolved')
