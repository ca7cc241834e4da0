-- Begins an attempt to publish a table's rows, in a generation of its own, and returns that. The table's open dead letters get
-- positions in it, in the order of their rows, and are returned in that order.
-- spacing: the distance between two of those positions
WITH slot AS (
  UPDATE walpost.slot SET
    life = greatest(life + 1, (SELECT coalesce(pg_catalog.max(life), 0) + 1 FROM walpost.dead_letter)),
    -- After a second read, the slot must never go back to the part that lacks rows.
    consistent_point = greatest(
      consistent_point, (SELECT read_to FROM walpost.backfill WHERE slot = {slot} AND outbox = {outbox} AND reads_again))
  WHERE slot = {slot} AND epoch = {epoch}
  RETURNING life
), second_read AS (
  UPDATE walpost.backfill SET
    reads_again = false, open_below = pg_catalog.pg_current_xact_id(), read_to = NULL, rows_sent = 0, rows_left = NULL,
    reached = CASE WHEN pg_catalog.jsonb_typeof(reached) = 'object' THEN '{{}}'::jsonb END
  FROM slot s
  WHERE slot = {slot} AND outbox = {outbox} AND reads_again AND read_to IS NOT NULL
), ranked AS (
  SELECT id, order_by,
    pg_catalog.row_number() OVER (ORDER BY
      \include parts/order_by_row.sql
    ) AS rank
  FROM walpost.dead_letter
  WHERE slot = {slot} AND outbox = {outbox} AND order_by IS NOT NULL AND position_lsn IS NOT NULL
    AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
), moved AS (
  UPDATE walpost.dead_letter d SET
    life = s.life, position_lsn = '0/0'::pg_catalog.pg_lsn + r.rank * {spacing}::bigint, position_ordinal = 0
  FROM ranked r, slot s
  WHERE d.id = r.id
)
SELECT pg_catalog.json_build_object(
  'generation', life,
  'dead_letters', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(id, order_by) ORDER BY rank), '[]') FROM ranked)
) AS begun
FROM slot
