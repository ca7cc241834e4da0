-- Records that a backfill has not searched the rows up to its floor. A check that is unfinished starts again, with both floors.
-- floors: a JSON object with the floor, by the first transaction of its gap
UPDATE walpost.backfill b
SET later_check = pg_catalog.jsonb_build_object('order_by', {order_by}::text, 'floors', coalesce(b.later_check -> 'floors', '{{}}') || {floors}::jsonb)
FROM walpost.slot s
WHERE s.slot = {slot} AND s.epoch = {epoch} AND b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
