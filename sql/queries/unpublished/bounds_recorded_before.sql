-- Reads the highest order_by of the rows that the slot never had, as recorded before a transaction: once for the table, and once for
-- each attached partition. The table's record counts for whichever column was order_by then.
-- $1: the table, with its schema; $2: its column order_by; $3: the slot; $4: the transaction
\include parts/attached_partitions.sql
SELECT partition, order_by, above
FROM (
    SELECT NULL::pg_catalog.oid AS partition, coalesce(order_by, $2) AS order_by, above, xmin AS recorded_by FROM walpost.covered
    WHERE outbox = $1 AND slot = $3 AND since_xid <> '0' AND above <> ''
    UNION ALL SELECT partition, $2, above, recorded_by FROM attached) AS recorded,
  (SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint AS xid) AS next
-- The next transaction ID completes the 32 bits of xmin.
WHERE next.xid - ((next.xid - recorded_by::text::bigint) & 4294967295) < $4
