-- Makes the open dead letters that receipts name resolvable, and returns them. The commit time must match too, because a restored
-- server writes other transactions at the same positions.
-- $1 slot; for each run of rows: $2 generation, $3 commit LSN, $4 commit time in microseconds since 2000, $5 first and $6 last ordinal
UPDATE walpost.dead_letter SET status = 'replaying' /* after Replay */
WHERE id = ANY (ARRAY(
    SELECT d.id FROM unnest($2, $3, $4, $5, $6) r (life, lsn, micros, first, last), LATERAL (
      SELECT id, (extract(epoch FROM committed_at) * 1000000)::bigint - 946684800000000 AS committed_micros FROM walpost.dead_letter
      WHERE slot = $1 AND life = r.life AND position_lsn = r.lsn::pg_catalog.pg_lsn AND position_ordinal BETWEEN r.first AND r.last
      -- This keeps the plan on one lookup in the index of positions for each run.
      OFFSET 0) d
    WHERE d.committed_micros = r.micros))
  -- No partial index matches this test, so the primary key is used.
  AND (status IN ('pending', 'replaying', 'held', 'dead') /* open */) IS TRUE
RETURNING id
