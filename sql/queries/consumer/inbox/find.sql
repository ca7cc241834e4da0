-- Reads what the inbox and the dead letters have under some names. A name is an event id, perhaps with a suffix.
-- $1 consumer, $2 names
SELECT event_id, coalesce(d.scope, i.scope) AS scope, coalesce(d.key_hash, i.key_hash) AS key_hash,
  coalesce(d.partition, i.partition) AS partition, coalesce(d."offset", i."offset") AS "offset",
  i.partition IS NOT NULL AS is_in_inbox, d.partition IS NOT NULL AS has_letter
FROM (
  -- With = ANY the planner often reads all rows of the consumer: if they are only tens of thousands, or its
  -- statistics lack them. So each name is one probe in the order of the primary key, and a subquery hides the
  -- consumer's name. With = instead of BETWEEN it would drop that order, and might take the other index.
  SELECT found.* FROM pg_catalog.unnest($2) AS wanted, LATERAL (
    SELECT * FROM walpost.inbox WHERE consumer = (SELECT $1) AND event_id BETWEEN wanted AND wanted
    ORDER BY event_id LIMIT 1) AS found
) AS i FULL JOIN (
  SELECT event_id, scope,
    coalesce(emptied_key_hash,
      \include parts/key_hash.sql
    ) AS key_hash, partition, "offset"
  FROM pg_catalog.unnest($2) AS wanted, LATERAL (
    SELECT * FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = wanted LIMIT 1) AS found
) AS d USING (event_id)
