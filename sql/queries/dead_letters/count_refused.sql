-- Counts the open dead letters that are not held, except those of the closed topics.
-- $1 slot, $2 the closed topics
SELECT pg_catalog.count(*) AS count FROM walpost.dead_letter
WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND status <> 'held' AND topic <> ALL ($2)
