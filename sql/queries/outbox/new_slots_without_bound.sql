-- Reads the slots that have confirmed nothing yet, and for which the highest order_by of the table's older rows is not recorded.
-- A slot that publishes all rows has no older ones. One that recover has created is not new: a horizon is younger than its record.
-- $1: the table, with its schema
SELECT c.slot
FROM walpost.covered c JOIN walpost.slot s USING (slot)
  JOIN pg_catalog.pg_replication_slots r ON r.slot_name = c.slot AND r.confirmed_flush_lsn <= s.consistent_point
  LEFT JOIN walpost.backfill b
  \include parts/backfill_of_unsent_rows.sql
WHERE c.outbox = $1 AND c.above IS NULL
  AND CASE WHEN c.since_xid = '0' THEN b.slot IS NOT NULL AND b.read_to IS NULL
    ELSE NOT EXISTS (SELECT FROM walpost.mark m WHERE m.written_by > c.since_xid) END
