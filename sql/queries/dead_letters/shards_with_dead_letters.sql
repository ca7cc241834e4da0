-- Returns the slot, and its other shards that have dead letters.
-- $1 slot, $2 the pattern of a shard's suffix
SELECT $1 AS slot
UNION
SELECT slot FROM (SELECT DISTINCT slot, former_group FROM walpost.dead_letter) d
WHERE pg_catalog.regexp_replace(slot, $2, '') = pg_catalog.regexp_replace($1, $2, '') AND
  \include parts/same_group.sql
