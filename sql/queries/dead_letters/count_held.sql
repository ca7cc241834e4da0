-- Counts the held dead letters.
-- $1 slot
SELECT status, pg_catalog.count(*) AS count FROM walpost.dead_letter WHERE slot = $1 AND status = 'held' GROUP BY status
