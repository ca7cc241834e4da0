-- Keeps the order of each key's dead letters when a slot ends in the middle of a repeat.
--
-- A backfill gives dead letters new positions, in a higher generation (column life), as it meets their rows. If it has reached only
-- the first dead letters of a key, the later ones still have the lower generation, and would be released first. So those, and no
-- others, move into a generation above all.
-- spacing: the distance between two of the new positions
WITH slot AS (
  SELECT coalesce(confirmed_lsn, consistent_point) AS position, repeats_to
  FROM walpost.slot
  WHERE slot = {slot} AND state = 'ready'
), repeating AS (
  SELECT b.outbox FROM walpost.backfill b, slot s
  WHERE b.slot = {slot} AND (b.read_to IS NULL OR b.reads_again OR b.read_to > s.position)
), keyed AS (
  SELECT id, life, position_lsn, position_ordinal,
    life < pg_catalog.max(life) OVER (PARTITION BY outbox, topic, key ORDER BY
      \include parts/order_by_row.sql
    ) AS overtakes
  FROM walpost.dead_letter
  WHERE slot = {slot}
    AND (outbox IN (SELECT outbox FROM repeating) OR EXISTS (SELECT FROM slot WHERE repeats_to > position))
    AND key IS NOT NULL AND order_by IS NOT NULL AND position_lsn IS NOT NULL
    AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
), overtaking AS (
  SELECT id, pg_catalog.row_number() OVER (ORDER BY life, position_lsn, position_ordinal) AS rank FROM keyed WHERE overtakes
)
UPDATE walpost.dead_letter d SET
  life = (SELECT coalesce(pg_catalog.max(life), 0) + 1 FROM walpost.dead_letter),
  position_lsn = '0/0'::pg_catalog.pg_lsn + o.rank * {spacing}::bigint,
  position_ordinal = 0
FROM overtaking o
WHERE d.id = o.id
