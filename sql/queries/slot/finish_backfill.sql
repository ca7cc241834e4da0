-- Records that a table was read to its end. The stream that follows is another generation, because its rows come after all dead
-- letters of the backfill.
WITH slot AS (
  UPDATE walpost.slot SET life = life + 1 WHERE slot = {slot} AND epoch = {epoch} RETURNING slot
)
UPDATE walpost.backfill b SET read_to = pg_catalog.pg_current_wal_insert_lsn(), rows_left = 0
FROM slot s
WHERE b.slot = s.slot AND b.outbox = {outbox} AND b.requested_at = {requested_at}
RETURNING b.slot
