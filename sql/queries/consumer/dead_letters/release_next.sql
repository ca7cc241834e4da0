-- Releases the next held dead letter of each aggregate that one of these dead letters belongs to.
-- $1 ids
SELECT walpost.consumer_release(pg_catalog.max(id)) FROM walpost.consumer_dead_letter
WHERE id = ANY ($1) AND key IS NOT NULL GROUP BY key, scope
