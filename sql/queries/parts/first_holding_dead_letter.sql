-- Finds the first open dead letter d of consumer $1 that holds the key of event e.
FROM walpost.consumer_dead_letter d
-- With = on the consumer, the primary key would have the wanted order too, and its scan reads all dead letters.
WHERE d.consumer = ANY ((SELECT ARRAY[$1])::text[]) AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key)
  AND d.key = e.key AND coalesce(d.scope = e.scope, true) AND d.error_code IS DISTINCT FROM 'version_gap' AND d.holds_key
  AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
ORDER BY d.consumer, d.id LIMIT 1
