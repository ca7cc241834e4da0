-- Reads the request for a table's backfill, and how far it has come.
-- $1 slot, $2 table
SELECT requested_at::text, open_below::text, reason, is_chosen, since_xid::text,
  extract(epoch FROM since_time)::float8 AS since_seconds, reached::text, last
FROM walpost.backfill
WHERE slot = $1 AND outbox = $2
