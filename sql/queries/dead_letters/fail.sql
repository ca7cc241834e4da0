-- Records a failed attempt. The number of attempts must still be the one that was read, so the statement can be repeated.
-- $1 id, $2 new status, the error: $3 class, $4 code, $5 text; $6 seconds until the next attempt, $7 attempts so far,
-- $8 attempts that this one counts for, $9 the error's summary
UPDATE walpost.dead_letter d SET
  status = $2, attempts = attempts + $8, next_retry_at = f.at + $6 * interval '1 second', held_behind = NULL,
  error_class = CASE WHEN position_lsn IS NULL THEN 'resend' ELSE $3 END, error_code = $4, error_text = $5, error_summary = $9,
  first_failed_at = coalesce(first_failed_at, f.at), last_failed_at = f.at
FROM (SELECT pg_catalog.clock_timestamp() AS at) f
WHERE id = $1 AND status = 'replaying' /* allows Fail */ AND attempts = $7
RETURNING d.id, d.attempts, d.first_failed_at, d.last_failed_at
