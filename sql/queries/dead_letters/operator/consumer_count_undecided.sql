-- For a consumer: counts by error code the selected dead letters whose replay needs a decision.
SELECT error_code, pg_catalog.count(*) AS count
FROM (
  SELECT l.error_code FROM (
    {consumer_dead_letters}
  ) l
  WHERE status IN ('pending', 'dead') /* allows Replay */ AND
    (error_code IS NOT DISTINCT FROM 'no_version' AND is_tombstone OR
    -- shared: needs decision
    coalesce(error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late'), false)
    -- end
    )
    AND
    {selection}
) selected
GROUP BY error_code
