-- Reads each value of order_by up to which a backfill should not publish rows: they are from before the slot or from before
-- their partition was attached, or clean-up has removed rows up to there.
-- $1: the table, with its schema; $2: its column order_by; $3: the slot
\include parts/attached_partitions.sql
SELECT above AS bound FROM walpost.covered WHERE outbox = $1 AND order_by = $2 AND slot = $3 AND since_xid <> '0' AND above <> ''
UNION SELECT removed_to::text FROM walpost.cleanup WHERE outbox = $1 AND order_by = $2 AND removed_to IS NOT NULL
UNION SELECT above FROM attached
