-- Reads a page of the dead letters whose value of order_by a backfill would compare with the rows of a table: the slot's open and
-- ignored ones, and the ignored ones of former slots of its group.
-- $1 slot, $2 table, $3 the id after which the page begins, $4 its size
SELECT id, coalesce(event_id, order_by) AS event, order_by, record_ms,
  (extract(epoch FROM coalesce(committed_at, pg_catalog.now())) * 1000000)::bigint - 946684800000000 AS committed_micros
FROM walpost.dead_letter d
WHERE outbox = $2 AND order_by IS NOT NULL AND id > $3
  AND (slot = $1 AND status <> 'resolved'
    OR status = 'ignored' AND NOT EXISTS (SELECT FROM walpost.slot s WHERE s.slot = d.slot)
      AND coalesce(former_group, '') = (SELECT group_name FROM walpost.slot WHERE slot = $1))
ORDER BY id
LIMIT $4
