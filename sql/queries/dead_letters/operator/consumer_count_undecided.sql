-- For a consumer: counts by error code the selected dead letters whose replay needs a decision.
SELECT error_code, pg_catalog.count(*) AS count
FROM (
  SELECT l.error_code FROM (
    \include parts/consumer_dead_letters.sql
  ) l
  WHERE status IN ('pending', 'dead') /* allows Replay */ AND
    (error_code IS NOT DISTINCT FROM 'no_version' AND is_tombstone OR
    \include parts/needs_decision.sql
    )
    AND
    \include parts/selection.sql
) selected
GROUP BY error_code
