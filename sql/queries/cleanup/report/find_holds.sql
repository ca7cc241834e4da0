-- Reads the possible reasons why published rows stay longer than `keep`. It reads no row of the outbox table.
--
-- $1 the outbox table, $2 the name of the column that orders its rows, $3 the caller's slot
-- {keep}  setting cleanup.keep, as an interval
WITH t (oid, keep) AS (
  SELECT $1::pg_catalog.regclass, {keep}
), slots AS MATERIALIZED (
  -- Each slot that publishes the table. Its lsn is NULL if it has no position that clean-up may trust.
  SELECT h.* FROM t, walpost.horizon(t.oid) h
), unbounded AS (
  -- A partition of which any row may be from before the slot. The table is named instead if its own record is the cause.
  SELECT p.order_type,
    CASE WHEN (SELECT c.above IS NULL OR (c.above <> '' AND p.order_type IS NULL) FROM walpost.coverage(t.oid) c)
      THEN t.oid ELSE p.partition::pg_catalog.regclass END::text AS name
  FROM t, walpost.proof(t.oid, t.keep, $2) p
  WHERE p.above = 'Infinity' AND p.outbox IS NOT NULL ORDER BY p.partition LIMIT 1
)
SELECT EXISTS (SELECT FROM slots) AS has_slot,
  EXISTS (SELECT FROM slots WHERE slot = $3 AND lsn IS NULL) AS lacks_own_position,
  -- Another slot has no position, or it is inactive and more than `keep` behind the caller's.
  (SELECT min(slot) FROM slots WHERE slot <> $3 AND (lsn IS NULL
    OR (lsn < (SELECT own.lsn FROM t, walpost.horizon(t.oid, t.keep) own WHERE own.slot = $3)
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = slots.slot AND active)))) AS lagging_slot,
  (SELECT min(b.slot) FROM walpost.backfill b WHERE b.later_check IS NOT NULL AND b.slot IN (SELECT slot FROM slots)) AS checking_slot,
  -- An open dead letter that has neither an event id nor an order_by could belong to any row.
  (SELECT walpost.nameless_letter(oid) FROM t) AS nameless_dead_letter,
  (SELECT name FROM unbounded) AS unbounded_table,
  -- It is NULL unless order_by is a number or a time.
  (SELECT order_type FROM unbounded) AS order_type,
  EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = $3 AND b.read_to IS NULL) AS is_backfilling,
  -- No position was recorded since the slot was created, or since a backfill ended.
  EXISTS (SELECT FROM walpost.slot s WHERE s.slot = $3 AND (s.confirmed_lsn IS NULL
    OR EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND b.read_to > s.confirmed_lsn))) AS is_starting,
  ARRAY(SELECT o.slot FROM walpost.slot o JOIN walpost.slot s ON s.slot = $3 AND s.group_name <> o.group_name) AS slots_of_other_groups
