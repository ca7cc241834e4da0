-- Reads for how many seconds the oldest open dead letter has been open; NULL without one. Ids rise with time, so the first ones suffice.
-- A held or resent one has not failed, and its time counts only if none has.
-- $1 slot
SELECT pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()
  - coalesce(pg_catalog.min(first_failed_at), pg_catalog.min(coalesce(acted_at, committed_at)))) AS seconds
FROM (
  SELECT first_failed_at, acted_at, committed_at FROM walpost.dead_letter
  WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
  ORDER BY id LIMIT 100) first
