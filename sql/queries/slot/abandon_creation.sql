-- Deletes the row of a slot whose first creation has failed, and its requests for backfills.
WITH gone AS (
  DELETE FROM walpost.slot WHERE slot = {slot} AND state = 'creating' RETURNING slot
)
DELETE FROM walpost.backfill b USING gone WHERE b.slot = gone.slot
