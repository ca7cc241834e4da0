-- Reads the request for a table's backfill, and how far it has come.
-- $1 slot, $2 table
SELECT requested_at::text, open_below::text, reason, is_chosen, since_xid::text, doubts::text, search,
  -- Release 0.10.0 does not clear the floor for an operator's request. One check has the floors of only one column.
  CASE WHEN reason = 'recover' AND NOT is_chosen AND since_xid IS NOT NULL AND since_time IS NULL
    AND (later_check ->> 'order_by' <> floor ->> 'order_by') IS NOT TRUE THEN floor END AS floor,
  extract(epoch FROM since_time)::float8 AS since_seconds, last, reached ->> 'unsent' AS unsent,
  pg_catalog.jsonb_typeof(reached) IS NOT DISTINCT FROM 'object' AS is_of_unsent,
  CASE WHEN pg_catalog.jsonb_typeof(reached) = 'object' THEN reached -> 'row' ELSE reached END::text AS reached
FROM walpost.backfill
WHERE slot = $1 AND outbox = $2
