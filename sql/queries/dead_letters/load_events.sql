-- Reads a page of the events that have an open or ignored dead letter, for a stream in which positions do not identify their rows.
-- That is so during a repeat, and for the dead letters of other slots after a change of shards.
-- $1 slot, $2 the id after which the page begins, $3 its size, $4 the tables whose order_by can stand for an event id,
-- $5 the stream begins with a repeat, $6 where it begins
SELECT id, outbox, coalesce(event_id, CASE WHEN outbox = ANY ($4) THEN order_by END) AS event, order_by, record_ms,
  (extract(epoch FROM committed_at) * 1000000)::bigint - 946684800000000 AS committed_micros,
  status = 'ignored' AS is_ignored,
  status = 'ignored' AND EXISTS (
    SELECT FROM (SELECT * FROM walpost.dead_letter WHERE event_id = o.event_id AND id > o.id AND outbox IN (o.outbox, '') OFFSET 0) d
    WHERE position_lsn IS NULL AND status = 'resolved' AND
      \include parts/same_group.sql
  ) AS is_resent
FROM (
  (SELECT id, outbox, event_id, order_by, record_ms, committed_at, status FROM walpost.dead_letter
   WHERE slot = $1 AND $5 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND id > $2 AND position_lsn IS NOT NULL
   ORDER BY id LIMIT $3)
  UNION ALL
  -- An event is ignored for its table, whichever slot of the group had it.
  (SELECT id, outbox, event_id, order_by, record_ms, committed_at, status FROM walpost.dead_letter d
   WHERE ($5 OR slot <> $1 AND position_lsn >= $6::pg_catalog.pg_lsn) AND status = 'ignored' AND id > $2 AND position_lsn IS NOT NULL AND
     \include parts/same_group.sql
   ORDER BY id LIMIT $3)
) o
ORDER BY id
LIMIT $3
