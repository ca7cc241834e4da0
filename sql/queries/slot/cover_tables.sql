-- Tells clean-up from which transaction on the slot publishes the rows of each table: from this one on, or from the first row if a
-- backfill of the whole table is requested.
-- may_lack_rows: the slot may lack older rows, so a start that is already recorded no longer holds
-- has_new_filters: the same, because older rows may meet only the new row filter
-- unchanged: the tables that have stayed in the publication as they were, to which neither applies
INSERT INTO walpost.covered AS c (slot, outbox, since_xid)
SELECT {slot}, t.name,
  CASE WHEN b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at IS NOT NULL THEN '0'
    ELSE pg_catalog.pg_current_xact_id() END
FROM pg_catalog.unnest({tables}::text[]) AS t (name)
  LEFT JOIN walpost.backfill b ON b.slot = {slot} AND b.outbox = t.name AND b.read_to IS NULL
ON CONFLICT (slot, outbox) DO UPDATE SET since_xid = excluded.since_xid, above = NULL
WHERE c.outbox <> ALL ({unchanged}::text[]) AND ({has_new_filters}::boolean
  -- A backfill from a horizon on closes the gap, so its table keeps its start.
  OR {may_lack_rows}::boolean AND NOT EXISTS (
    SELECT FROM walpost.backfill b
    WHERE b.slot = c.slot AND b.outbox = c.outbox AND b.read_to IS NULL AND b.since_xid IS NOT NULL AND b.since_time IS NULL))
