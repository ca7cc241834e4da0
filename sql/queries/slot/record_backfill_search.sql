-- Records how far the search for a backfill's first row has come.
UPDATE walpost.backfill b SET search = {search}
FROM walpost.slot s
WHERE s.slot = {slot} AND s.epoch = {epoch} AND b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
