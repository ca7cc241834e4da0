-- Reads what tells a former relay's rows from the published ones, for each slot whose coverage of the table is whole.
-- A backfill that is not finished leaves nothing out yet, and no row is marked until it is.
-- $1: the table, with its schema
SELECT c.above, c.order_by, b.reached ->> 'unsent' AS unsent, (b.reached ->> 'below')::bigint AS below, b.first,
  CASE WHEN b.reason = 'recover' AND NOT b.is_chosen AND b.since_xid IS NULL AND b.since_time IS NULL
    THEN b.open_below::text::bigint END AS recovered_below
FROM walpost.covered c LEFT JOIN walpost.backfill b USING (slot, outbox)
WHERE c.outbox = $1 AND c.since_xid = '0' AND c.above IS DISTINCT FROM '' AND (b.slot IS NULL OR b.read_to IS NOT NULL)
