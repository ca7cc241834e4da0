-- Resend r has published the event of dead letter l from its table. One that names no table cannot mean a later dead letter.
r.from_table AND r.status = 'resolved' AND (r.outbox = l.outbox OR r.outbox = '' AND r.id > l.id)
