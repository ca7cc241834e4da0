-- Tests whether a dead letter may have been resolved after the slot's position. No index has that order, so the answer is also yes
-- if there are too many to read.
-- $1 slot, $2 its position
WITH passed AS (
  -- Transactions before this one had ended below the position.
  SELECT xid::text::bigint AS xid FROM walpost.mark
  WHERE lsn <= $2::pg_catalog.pg_lsn AND xmin = written_by::pg_catalog.xid ORDER BY lsn DESC LIMIT 1
), resolved AS (
  -- A row has the last 32 bits of its transaction's id.
  SELECT s.next - ((s.next - d.xmin::text::bigint) & 4294967295) AS xid
  FROM walpost.dead_letter d, (SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint AS next) s
  WHERE d.slot = $1 AND d.status = 'resolved' LIMIT 1000
)
SELECT (pg_catalog.count(*) = 1000 OR pg_catalog.max(xid) >= coalesce((SELECT xid FROM passed), 0)) IS TRUE AS has_any
FROM resolved
