-- Returns a row if the slot is still ours, and keeps it so until the transaction ends: a take-over waits for this lock. FOR KEY
-- SHARE lets notes of progress through, because a commit may wait for a standby for hours.
-- $1 slot, $2 epoch, $3 timeline, $4 the commit is to wait for no standby
SELECT CASE WHEN $4 THEN pg_catalog.set_config('synchronous_commit', 'local', true) END
FROM walpost.slot
WHERE slot = $1 AND epoch = $2 AND $3 =
  \include parts/timeline.sql
FOR KEY SHARE
