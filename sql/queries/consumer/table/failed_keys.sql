-- Finds the keys with an open dead letter that does not hold them, and the highest tombstone among those dead letters.
-- Column number is the index in $2, from 1.
-- $1 consumer, $2 keys, $3 the table's scope
SELECT e.number, tombstone.version AS tombstone_version,
  pg_catalog.jsonb_path_query_first(tombstone.headers, 'strict $[*] ? (@[0] == "wal_position")[1]') #>> '{}' AS tombstone_position,
  pg_catalog.jsonb_path_query_first(tombstone.headers, 'strict $[*] ? (@[0] == "wal_timeline")[1]') #>> '{}' AS tombstone_timeline
FROM pg_catalog.unnest($2) WITH ORDINALITY AS e (key, number)
  CROSS JOIN LATERAL (SELECT
    -- shared: failed dead letters of a key
    FROM walpost.consumer_dead_letter d
    WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key AND NOT d.holds_key
      AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND coalesce(d.scope = $3, true)
    -- end
    ORDER BY d.version LIMIT 1) AS failed
  LEFT JOIN LATERAL (SELECT d.version, d.headers
    -- shared: failed dead letters of a key
    FROM walpost.consumer_dead_letter d
    WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key AND NOT d.holds_key
      AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND coalesce(d.scope = $3, true)
    -- end
      AND (d.value IS NULL OR d.has_delete_type)
    ORDER BY d.version DESC LIMIT 1) AS tombstone ON true
