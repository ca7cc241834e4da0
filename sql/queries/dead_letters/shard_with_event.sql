-- Finds another shard of the slot that has a dead letter of an event.
-- $1 slot, $2 spellings of the event id, $3 the pattern of a shard's suffix
SELECT slot
FROM (SELECT * FROM walpost.dead_letter WHERE event_id = ANY ($2) OFFSET 0) d
WHERE slot <> $1 AND pg_catalog.regexp_replace(slot, $3, '') = pg_catalog.regexp_replace($1, $3, '') AND
  \include parts/same_group.sql
ORDER BY status IN ('pending', 'replaying', 'held', 'dead') /* open */ DESC, id DESC
LIMIT 1
