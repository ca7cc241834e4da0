-- Records which rows a backfill is about to publish, by their values of order_by.
UPDATE walpost.backfill b SET first = {first}, last = {last}, rows_left = {rows}
FROM walpost.slot s
WHERE s.slot = {slot} AND s.epoch = {epoch} AND b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
