-- Counts the held events for dead_letters.max_held_rows. A key that is being replayed is left out, because the
-- limit must not stop the process that works it off. Of the failed events that hold no key, all but the first of each key count.
-- $1 consumer, $2 whether events that wait for a version count too
SELECT coalesce(pg_catalog.sum(held), 0)::bigint AS held FROM (
  SELECT pg_catalog.count(*) AS held FROM walpost.consumer_dead_letter
  WHERE consumer = $1
    AND (status IN ('replaying', 'held') /* runnable */ OR $2 AND status = 'pending' AND error_code = 'version_gap')
  GROUP BY key HAVING pg_catalog.bool_and(status = 'held' OR status = 'pending' AND next_retry_at IS NULL)
  UNION ALL
  SELECT pg_catalog.count(*) - 1 FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND NOT holds_key
  GROUP BY key HAVING NOT pg_catalog.bool_or(status = 'replaying')
) AS keys
