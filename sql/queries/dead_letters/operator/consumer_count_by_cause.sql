-- For a consumer: counts the selected dead letters that have failed by their error code, and the others by their status.
SELECT
  \include parts/count_of_a_cause.sql
FROM (
  SELECT l.id, l.status, l.error_code, l.error_summary,
    l.status IN ('pending', 'replaying', 'dead') AND l.error_code IS NOT NULL AS has_failed
  FROM (
    \include parts/consumer_dead_letters.sql
  ) l
  WHERE
    \include parts/selection.sql
) selected
GROUP BY 1, 2
ORDER BY count DESC, first_id
