-- Replaces the slot's requests for backfills. Each begins from its start again.
-- Only in a request for the unsent rows is column reached an object. See begin_unsent_backfill.
-- requests: a JSON array with one object for each table
WITH request AS (
  SELECT * FROM pg_catalog.jsonb_to_recordset({requests}::jsonb)
    AS r (outbox text, reason text, since_xid text, since_time timestamptz, is_chosen boolean, doubts jsonb, floor jsonb)
), withdrawn AS (
  DELETE FROM walpost.backfill WHERE slot = {slot} AND outbox NOT IN (SELECT outbox FROM request)
)
INSERT INTO walpost.backfill AS b (slot, outbox, reason, since_xid, since_time, is_chosen, doubts, floor, open_below, reached)
SELECT {slot}, outbox, reason, since_xid::pg_catalog.xid8, since_time, is_chosen, doubts, floor, pg_catalog.pg_current_xact_id(),
  CASE WHEN reason = 'backfill' AND NOT is_chosen THEN '{{}}'::jsonb END
FROM request
ON CONFLICT (slot, outbox) DO UPDATE SET
  reason = excluded.reason, since_xid = excluded.since_xid, since_time = excluded.since_time, is_chosen = excluded.is_chosen,
  doubts = excluded.doubts, open_below = excluded.open_below, requested_at = excluded.requested_at,
  floor = excluded.floor, search = NULL,
  -- A search of the whole table from the same transaction on does the work of the later check.
  later_check = CASE WHEN excluded.floor IS NOT NULL OR excluded.since_xid IS NULL AND excluded.since_time IS NOT NULL
      OR excluded.since_xid > ANY (SELECT pg_catalog.jsonb_object_keys(b.later_check -> 'floors')::pg_catalog.xid8)
    THEN b.later_check END,
  first = NULL, last = NULL, reached = excluded.reached, rows_sent = 0, rows_left = NULL, read_to = NULL
