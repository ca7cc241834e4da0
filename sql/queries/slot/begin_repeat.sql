-- Records the stream up to now as a repeat, for a kept slot that may stand before the rows of its dead letters. In the new generation
-- their positions no longer identify those rows.
UPDATE walpost.slot SET repeats_to = pg_catalog.pg_current_wal_insert_lsn()
WHERE slot = {slot} AND EXISTS (SELECT FROM walpost.dead_letter WHERE slot = {slot})
