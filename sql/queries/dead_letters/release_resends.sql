-- Releases each held resend whose turn has come. The resends of a key go one by one, in the order of their originals, so one that
-- fails holds the later ones.
-- $1 slot
WITH resend AS MATERIALIZED (
  SELECT r.id, r.status, o.topic, o.key, o.life, o.position_lsn, o.position_ordinal,
    coalesce(o.former_topic, o.topic) AS first_topic, coalesce(o.former_key, o.key) AS first_key,
    o.status = 'held' OR o.held_behind IS NOT NULL AS was_held
  FROM walpost.dead_letter r
    LEFT JOIN LATERAL (
      SELECT * FROM (SELECT * FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
      WHERE o.slot = r.slot AND o.id < r.id AND o.position_lsn IS NOT NULL AND r.outbox IN (o.outbox, '')
      ORDER BY o.id DESC LIMIT 1
    ) o ON true
  WHERE r.slot = $1 AND r.life IS NULL AND r.status IN ('pending', 'replaying', 'held', 'dead') /* open */
), turn AS (
  -- A change of the mapping can split or join keys, so a resend must be the first under both. Of two resends of one event the
  -- newer one counts, because the older one has failed.
  SELECT *,
    pg_catalog.row_number() OVER (PARTITION BY topic, key ORDER BY life, position_lsn, position_ordinal, id DESC) AS in_key,
    pg_catalog.row_number() OVER (PARTITION BY first_topic, first_key ORDER BY life, position_lsn, position_ordinal, id DESC) AS in_first_key
  FROM resend
)
UPDATE walpost.dead_letter
SET status = 'replaying', held_behind = NULL, acted_at = pg_catalog.clock_timestamp()
WHERE id IN (
  SELECT r.id FROM turn t JOIN walpost.dead_letter r ON r.id = t.id
  WHERE r.status = 'held' AND (t.key IS NULL OR t.in_key = 1 AND t.in_first_key = 1)
    -- An earlier event that nobody has resent is published first.
    AND NOT EXISTS (
      SELECT FROM walpost.dead_letter e
      WHERE t.was_held AND e.slot = $1 AND pg_catalog.sha256(e.key) = pg_catalog.sha256(t.key) AND e.key = t.key AND e.topic = t.topic
        AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
        AND (e.life, e.position_lsn, e.position_ordinal) < (t.life, t.position_lsn, t.position_ordinal) OFFSET 0)
  FOR UPDATE OF r SKIP LOCKED)
