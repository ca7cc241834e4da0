-- Begins a backfill of the unsent rows from its first row, and records which rows it publishes. Its progress is added as field row.
-- unsent: the condition that selects them
UPDATE walpost.backfill b SET reached = pg_catalog.jsonb_build_object('unsent', {unsent}::text), rows_sent = 0
FROM walpost.slot s
WHERE s.slot = {slot} AND s.epoch = {epoch} AND b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
