-- Counts a consumer's open dead letters by status. One that waits for a version counts as held: no retry ends its
-- wait, so an alert must find it.
-- $1 consumer
SELECT
  CASE WHEN status = 'pending' AND error_code = 'version_gap' AND next_retry_at IS NULL THEN 'held' ELSE status END
    AS status,
  pg_catalog.count(*),
  -- The age of the oldest one.
  pg_catalog.date_part('epoch',
    pg_catalog.clock_timestamp() - pg_catalog.min(coalesce(first_failed_at, replaying_since))) AS seconds
FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
GROUP BY 1
