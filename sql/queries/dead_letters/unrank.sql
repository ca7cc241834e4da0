-- Takes the value of order_by from dead letters, so that they stay before all rows that a backfill reads. The earlier open ones of
-- their keys lose it too, or they would be overtaken.
-- $1 ids
WITH last AS (
  SELECT DISTINCT ON (slot, outbox, topic, key) slot, outbox, topic, key, life, position_lsn, position_ordinal
  FROM walpost.dead_letter
  WHERE id = ANY ($1) AND status <> 'ignored'
  ORDER BY slot, outbox, topic, key, life DESC, position_lsn DESC, position_ordinal DESC
)
UPDATE walpost.dead_letter
SET order_by = NULL
WHERE id = ANY ($1 || ARRAY(
  -- Each key is looked up on its own, and its order keeps the planner to the index of keys. If the statistics lack the open dead
  -- letters, a join would compare each of them with each key.
  SELECT e.id FROM last l, LATERAL (
    SELECT e.id, e.outbox, e.topic, e.key, e.order_by FROM walpost.dead_letter e
    WHERE e.slot = l.slot AND pg_catalog.sha256(e.key) = pg_catalog.sha256(l.key)
      AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      AND (e.life, e.position_lsn, e.position_ordinal) < (l.life, l.position_lsn, l.position_ordinal)
    ORDER BY e.life, e.position_lsn, e.position_ordinal OFFSET 0
  ) e
  WHERE e.outbox = l.outbox AND e.topic = l.topic AND e.key = l.key AND e.order_by IS NOT NULL))
