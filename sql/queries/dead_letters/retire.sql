-- Deletes the old closed dead letters of a page. Ids rise with time, so a next page is named only if this one ends with an old one.
-- One whose event was given up is only emptied and returned, because it keeps a backfill and a replay from publishing its row.
-- $1 slot, $2 seconds to keep them, $3 the id after which the page begins, $4 its size
WITH page AS MATERIALIZED (
  SELECT id, greatest(acted_at, last_failed_at, committed_at) < pg_catalog.now() - $2 * interval '1 second' AS is_old
  FROM walpost.dead_letter WHERE id > $3 ORDER BY id LIMIT $4
), expired AS MATERIALIZED (
  SELECT d.id, d.outbox, d.order_by, d.event_id,
    d.status = 'ignored' AND d.position_lsn IS NOT NULL AND coalesce(d.order_by, d.event_id) IS NOT NULL
    AND d.outbox IN (SELECT schemaname || '.' || tablename FROM pg_catalog.pg_tables) AND NOT (SELECT
      -- shared: was resent
      -- A resend was published in the place of dead letter l.
      EXISTS (
        SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = l.event_id OFFSET 0) r
        WHERE l.position_lsn IS NOT NULL AND r.position_lsn IS NULL AND r.id > l.id AND r.slot = l.slot AND r.outbox IN (l.outbox, '')
          AND r.status = 'resolved')
      -- end
      FROM (SELECT d.id, d.slot, d.outbox, d.event_id, d.position_lsn) l) AS is_given_up
  FROM walpost.dead_letter d, page p
  WHERE d.id = p.id AND p.is_old AND d.slot = $1 AND d.status IN ('resolved', 'ignored') /* closed */
    -- A published resend shows that its ignored original was not given up. One from the table also shows that the
    -- stored copies are outdated.
    AND NOT (d.position_lsn IS NULL AND d.status = 'resolved' AND EXISTS (
      SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = d.event_id OFFSET 0) o
      WHERE o.position_lsn IS NOT NULL AND (o.id < d.id AND o.status = 'ignored' OR d.from_table AND o.slot = d.slot)))
    -- Its event cannot come again.
    AND (d.position_lsn IS NULL OR EXISTS (
      SELECT FROM pg_catalog.pg_replication_slots r JOIN walpost.slot s ON s.slot = r.slot_name
      WHERE r.slot_name = $1
        -- After a crash the slot may stand as far back as restart_lsn.
        AND (d.life <> s.life OR d.position_lsn < r.restart_lsn)
        -- Should the slot be lost, rows come again from a horizon on.
        AND d.committed_at < (
          SELECT m.at FROM walpost.mark m
          WHERE m.lsn <= least(coalesce(s.confirmed_lsn, s.consistent_point), r.restart_lsn) ORDER BY m.lsn DESC LIMIT 1)
        -- The rows of a backfill come from the slot once more.
        AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = $1 AND (b.read_to IS NULL OR b.read_to > r.restart_lsn))))
), emptied AS (
  UPDATE walpost.dead_letter d
  SET key = NULL, former_key = NULL, headers = NULL, payload = NULL, raw = NULL, source_row = NULL, error_text = NULL
  FROM expired e
  WHERE d.id = e.id AND e.is_given_up
    AND pg_catalog.num_nonnulls(d.key, d.former_key, d.headers, d.payload, d.raw, d.source_row, d.error_text) > 0
), deleted AS (
  DELETE FROM walpost.dead_letter d USING expired e WHERE d.id = e.id AND NOT e.is_given_up RETURNING 1
)
SELECT (SELECT pg_catalog.count(*) FROM deleted) AS deleted,
  (SELECT coalesce(pg_catalog.json_agg(e), '[]') FROM expired e WHERE is_given_up) AS given_up,
  (SELECT id FROM (SELECT id, is_old FROM page ORDER BY page.id OFFSET $4 - 1) last WHERE is_old) AS next_after
