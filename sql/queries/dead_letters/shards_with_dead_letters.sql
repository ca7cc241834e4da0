-- Returns the slot, and its other shards that have dead letters.
-- $1 slot, $2 the pattern of a shard's suffix
SELECT $1 AS slot
UNION
SELECT slot FROM (SELECT DISTINCT slot, former_group FROM walpost.dead_letter) d
WHERE pg_catalog.regexp_replace(slot, $2, '') = pg_catalog.regexp_replace($1, $2, '') AND
  -- shared: same group
  -- Dead letter d belongs to the group of slot $1. One that has outlived its slot's row has the group itself.
  coalesce((SELECT s.group_name FROM walpost.slot s WHERE s.slot = d.slot), d.former_group, '') = coalesce(
    (SELECT s.group_name FROM walpost.slot s WHERE s.slot = $1),
    (SELECT l.former_group FROM walpost.dead_letter l WHERE l.slot = $1 AND l.former_group IS NOT NULL LIMIT 1), '')
  -- end
