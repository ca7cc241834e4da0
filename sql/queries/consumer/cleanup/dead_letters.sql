-- Removes old resolved and ignored dead letters.
-- $1 consumer, $2 seconds to keep
DELETE FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND status IN ('resolved', 'ignored') /* closed */
  AND greatest(acted_at, last_failed_at, record_at) < pg_catalog.now() - $2 * interval '1 second'
