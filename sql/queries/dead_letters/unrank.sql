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
  SELECT e.id FROM last l JOIN walpost.dead_letter e
    ON e.slot = l.slot AND pg_catalog.sha256(e.key) = pg_catalog.sha256(l.key) AND e.key = l.key AND e.topic = l.topic
      AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      AND (e.life, e.position_lsn, e.position_ordinal) < (l.life, l.position_lsn, l.position_ordinal)
  WHERE e.outbox = l.outbox AND e.order_by IS NOT NULL))
