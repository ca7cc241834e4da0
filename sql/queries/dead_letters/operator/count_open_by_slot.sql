-- Counts the open dead letters of each slot that has any.
SELECT slot, pg_catalog.count(*) AS count FROM walpost.dead_letter WHERE status IN ('pending', 'replaying', 'held', 'dead') /* open */ GROUP BY slot ORDER BY slot
