-- Reads the events whose rows the stream is about to repeat, and that a resend has published in the place of their dead letters.
-- $1 slot, $2 generation, $3 where the stream begins
SELECT outbox, event_id, life, position_lsn::text, position_ordinal
FROM walpost.dead_letter d
WHERE slot = $1 AND life = $2 AND d.position_lsn >= $3::pg_catalog.pg_lsn AND status = 'ignored' AND EXISTS (
  SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) r
  WHERE r.position_lsn IS NULL AND r.id > d.id AND r.slot = d.slot AND r.outbox IN (d.outbox, '') AND r.status = 'resolved')
ORDER BY d.position_lsn, d.position_ordinal
