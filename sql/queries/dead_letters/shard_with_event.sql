-- Finds another shard of the slot that has a dead letter of an event.
-- $1 slot, $2 spellings of the event id, $3 the pattern of a shard's suffix
SELECT slot
FROM (SELECT * FROM walpost.dead_letter WHERE event_id = ANY ($2) OFFSET 0) d
WHERE slot <> $1 AND pg_catalog.regexp_replace(slot, $3, '') = pg_catalog.regexp_replace($1, $3, '') AND
  -- shared: same group
  -- Dead letter d belongs to the group of slot $1. One that has outlived its slot's row has the group itself.
  coalesce((SELECT s.group_name FROM walpost.slot s WHERE s.slot = d.slot), d.former_group, '') = coalesce(
    (SELECT s.group_name FROM walpost.slot s WHERE s.slot = $1),
    (SELECT l.former_group FROM walpost.dead_letter l WHERE l.slot = $1 AND l.former_group IS NOT NULL LIMIT 1), '')
  -- end
ORDER BY status IN ('pending', 'replaying', 'held', 'dead') /* open */ DESC, id DESC
LIMIT 1
