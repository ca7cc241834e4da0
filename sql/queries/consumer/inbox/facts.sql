-- Reads for a batch up to what time the inbox was cleaned up, which events have a dead letter, and which keys an
-- open dead letter holds. Times are in milliseconds.
-- $1 consumer, $2 partition, $3 names of the events; for each of their aggregates: $4 key, $5 scope
-- $6 the time before which no clean-up removes one of the events
WITH letters AS MATERIALIZED (
  -- Most consumers have no dead letter, so one probe saves a large batch two for each event.
  SELECT pg_catalog.cardinality($3) < 20
    OR (SELECT true FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1) AS may_exist
)
SELECT
  (extract(epoch FROM cleaned.here) * 1000)::bigint AS forgotten,
  (extract(epoch FROM cleaned.anywhere) * 1000)::bigint AS forgotten_anywhere,
  ARRAY(SELECT found.event_id FROM pg_catalog.unnest($3) AS wanted, LATERAL (
    SELECT event_id FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = wanted LIMIT 1) AS found
    WHERE (SELECT may_exist FROM letters)
  ) AS with_letter,
  held.keys AS held_keys, held.scopes AS held_scopes
FROM (
  SELECT pg_catalog.max(forgotten) AS anywhere,
    -- Adding a partition also moves keys between the old ones: from then on an event may have been in any partition.
    CASE WHEN pg_catalog.count(added_at) > 0 THEN pg_catalog.max(forgotten)
      ELSE pg_catalog.max(forgotten) FILTER (WHERE partition = $2) END AS here
  FROM walpost.consumer_position
  -- Recent events skip this scan, which reads all row versions that an old snapshot keeps.
  WHERE consumer = $1 AND (SELECT pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000 >= $6)
) AS cleaned, (
  SELECT pg_catalog.array_agg(e.key) AS keys, pg_catalog.array_agg(first.scope) AS scopes
  FROM ROWS FROM (pg_catalog.unnest($4), pg_catalog.unnest($5)) AS e (key, scope), LATERAL (
    SELECT d.scope
    \include parts/first_holding_dead_letter.sql
  ) AS first
  WHERE (SELECT may_exist FROM letters)
) AS held
