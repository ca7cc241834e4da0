-- Closes the originals of resends that were just published, so that the later events of their keys follow. They count as ignored,
-- because the stream must pass over their rows in the WAL.
-- $1 ids of dead letters that this transaction has resolved
UPDATE walpost.dead_letter d
SET status = 'ignored', next_retry_at = NULL, acted_by = r.acted_by, acted_at = pg_catalog.clock_timestamp()
FROM walpost.dead_letter r
WHERE r.id = ANY ($1) AND r.position_lsn IS NULL AND r.status = 'resolved'
  AND d.id = (
    SELECT pg_catalog.max(o.id) FROM (SELECT * FROM walpost.dead_letter WHERE event_id = r.event_id OFFSET 0) o
    WHERE o.slot = r.slot AND o.id < r.id AND o.position_lsn IS NOT NULL AND r.outbox IN (o.outbox, ''))
  -- No partial index matches this test, so the primary key is used.
  AND (d.status IN ('pending', 'replaying', 'held', 'dead') /* open */) IS TRUE
