-- Releases each held resend whose turn has come. The resends of a key go one by one, in the order of their originals, so one that
-- fails holds the later ones. Only an open original keeps newer events back, so no resend is released without one.
-- $1 slot
WITH resend AS MATERIALIZED (
  SELECT r.id, r.status, o.topic, o.key, o.life, o.position_lsn, o.position_ordinal,
    coalesce(o.former_topic, o.topic) AS first_topic, coalesce(o.former_key, o.key) AS first_key,
    o.status = 'held' OR o.held_behind IS NOT NULL AS was_held,
    o.status AS original_status, (o.status IN ('pending', 'replaying', 'held', 'dead') /* open */) IS TRUE AS has_open_original
  FROM walpost.dead_letter r
    LEFT JOIN LATERAL (
      SELECT * FROM (SELECT * FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
      WHERE o.slot = r.slot AND o.id < r.id AND o.position_lsn IS NOT NULL AND r.outbox IN (o.outbox, '')
      ORDER BY o.id DESC LIMIT 1
    ) o ON true
  WHERE r.slot = $1 AND r.life IS NULL AND r.status IN ('pending', 'replaying', 'held', 'dead') /* open */
), orphan AS (
  -- Each row is looked up by its id, as no index matches the test of the status. If the statistics lack the held dead letters, a
  -- join would compare each of them with each resend.
  SELECT r.id, t.original_status
  FROM resend t, LATERAL (SELECT id FROM walpost.dead_letter WHERE id = t.id AND (status = 'held') IS TRUE FOR UPDATE SKIP LOCKED) r
  WHERE NOT t.has_open_original
), needless AS (
  -- The event is published: an original that was not held itself can be replayed or retried while its resend waits.
  UPDATE walpost.dead_letter
  SET status = 'ignored' /* after Ignore */, held_behind = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
  WHERE id = ANY (ARRAY(SELECT id FROM orphan WHERE original_status = 'resolved'))
), overtaken AS (
  -- The event may still be wanted, so the resend fails at its release, and an operator decides.
  UPDATE walpost.dead_letter
  SET status = 'dead' /* after Exhaust */, held_behind = NULL, error_code = 'original_closed', error_text = f.why, error_summary = f.why,
    first_failed_at = f.at, last_failed_at = f.at
  FROM (SELECT pg_catalog.clock_timestamp() AS at, 'the dead letter of this event was closed while its resend waited, so newer events '
    || 'of its key may be published: replay this resend to publish it behind them, or ignore it' AS why) f
  WHERE id = ANY (ARRAY(SELECT id FROM orphan WHERE original_status IS DISTINCT FROM 'resolved'))
), turn AS (
  -- A change of the mapping can split or join keys, so a resend must be the first under both. Of two resends of one event the
  -- newer one counts, because the older one has failed.
  SELECT *,
    pg_catalog.first_value(id) OVER by_key AS head, pg_catalog.first_value(id) OVER by_first_key AS first_head,
    -- An earlier event that nobody has resent is published first.
    (SELECT e.id FROM walpost.dead_letter e
      WHERE t.status = 'held' AND t.was_held AND e.slot = $1 AND pg_catalog.sha256(e.key) = pg_catalog.sha256(t.key) AND e.key = t.key
        AND e.topic = t.topic AND e.status IN ('pending', 'replaying', 'held', 'dead') /* open */
        AND (e.life, e.position_lsn, e.position_ordinal) < (t.life, t.position_lsn, t.position_ordinal)
      ORDER BY e.life, e.position_lsn, e.position_ordinal LIMIT 1) AS earlier
  FROM resend t
  -- A failed resend whose original was given up holds nothing.
  WHERE has_open_original OR status = 'replaying'
  WINDOW by_key AS (PARTITION BY topic, key ORDER BY life, position_lsn, position_ordinal, id DESC),
    by_first_key AS (PARTITION BY first_topic, first_key ORDER BY life, position_lsn, position_ordinal, id DESC)
), changed AS (
  -- A resend that goes on waiting names the failure that holds it.
  SELECT r.id, failed.id AS behind
  FROM turn t
    LEFT JOIN LATERAL (
      -- No partial index matches the test of the status, so the primary key is used.
      SELECT id FROM walpost.dead_letter
      WHERE t.key IS NOT NULL AND id IN (t.head, t.first_head, t.earlier) AND (status IN ('pending', 'dead') /* allows Replay */) IS TRUE
      ORDER BY id LIMIT 1
    ) failed ON true
    CROSS JOIN LATERAL (
      SELECT id FROM walpost.dead_letter
      WHERE id = t.id AND (status = 'held') IS TRUE
        AND (t.key IS NULL OR t.head = t.id AND t.first_head = t.id AND t.earlier IS NULL OR failed.id <> coalesce(held_behind, 0))
      FOR UPDATE SKIP LOCKED
    ) r
)
UPDATE walpost.dead_letter d
SET status = CASE WHEN c.behind IS NULL THEN 'replaying' ELSE 'held' END, held_behind = c.behind,
  acted_at = CASE WHEN c.behind IS NULL THEN pg_catalog.clock_timestamp() ELSE d.acted_at END
FROM changed c
WHERE d.id = c.id
