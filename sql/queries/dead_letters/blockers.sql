-- Returns the dead letters that the most rows wait behind.
-- $1 slot, $2 how many
SELECT held_behind AS id, pg_catalog.count(*) AS rows
FROM walpost.dead_letter
WHERE slot = $1 AND status = 'held' AND held_behind IS NOT NULL
GROUP BY held_behind
ORDER BY pg_catalog.count(*) DESC, held_behind
LIMIT $2
