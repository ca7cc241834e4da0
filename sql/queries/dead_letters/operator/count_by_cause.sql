-- Counts the selected dead letters that have failed by their error code, and the others by their status.
SELECT
  -- shared: count of a cause
  CASE WHEN NOT has_failed THEN status END AS status, CASE WHEN has_failed THEN error_code END AS error_code,
  pg_catalog.count(*) AS count, pg_catalog.min(id) AS first_id, pg_catalog.min(error_summary) AS summary,
  coalesce(pg_catalog.min(error_summary) <> pg_catalog.max(error_summary), false) AS has_other_summaries
  -- end
FROM (
  SELECT l.id, l.status, l.error_code, l.error_summary,
    l.status IN ('pending', 'replaying', 'dead') AND l.error_code IS NOT NULL AS has_failed
  FROM walpost.dead_letter l
  WHERE
    {selection}
) selected
GROUP BY 1, 2
ORDER BY count DESC, first_id
