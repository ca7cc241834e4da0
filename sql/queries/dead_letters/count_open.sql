-- Counts the open dead letters by status.
-- $1 slot
SELECT status, pg_catalog.count(*) AS count FROM walpost.dead_letter WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ GROUP BY status
