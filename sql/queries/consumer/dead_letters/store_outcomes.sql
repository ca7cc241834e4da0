-- Stores the outcomes of retries. An applied dead letter keeps its last error. One that is stale, or begins to wait
-- for a version, spends no attempt. A held one skips status replaying, which no other session would see.
-- Arrays of one length: $1 ids, $2 new statuses, $3 seconds until the next retry, $4 versions of those that now
-- wait for one or have met a tombstone, $5 error classes, $6 codes, $7 texts, $8 summaries,
-- $9 whether one with a version stops holding its key
UPDATE walpost.consumer_dead_letter d
SET (status, next_retry_at, attempts, version, holds_key,
    error_class, error_code, error_text, error_summary, first_failed_at, last_failed_at) = (
    SELECT ($2)[n], pg_catalog.clock_timestamp() + ($3)[n] * interval '1 second',
      d.attempts + (failed_at IS NOT NULL AND ($4)[n] IS NULL)::integer, coalesce(($4)[n], d.version),
      NOT (($9)[n] AND coalesce(($4)[n], d.version) IS NOT NULL),
      coalesce(($5)[n], d.error_class), coalesce(($6)[n], d.error_code),
      coalesce(($7)[n], d.error_text), coalesce(($8)[n], d.error_summary),
      coalesce(d.first_failed_at, failed_at), coalesce(failed_at, d.last_failed_at)
    FROM pg_catalog.array_position($1, d.id) AS n, LATERAL (
      SELECT CASE WHEN ($2)[n] <> 'resolved' /* after Resolve */ THEN pg_catalog.clock_timestamp() END AS failed_at
    ) AS f),
  held_behind = NULL
-- No partial index matches this form of the condition, so the primary key is used.
WHERE d.id = ANY ($1) AND NOT d.status IN ('resolved', 'ignored') /* closed */
