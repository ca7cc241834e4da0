-- Records the row up to which a backfill's rows are all settled.
-- rows: those settled since the last time
UPDATE walpost.backfill b SET reached = CASE WHEN pg_catalog.jsonb_typeof(reached) = 'object'
    THEN reached || pg_catalog.jsonb_build_object('row', {reached}::jsonb) ELSE {reached}::jsonb END,
  rows_sent = rows_sent + {rows}, rows_left = greatest(rows_left - {rows}, 0)
FROM walpost.slot s
WHERE s.slot = {slot} AND s.epoch = {epoch} AND b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
