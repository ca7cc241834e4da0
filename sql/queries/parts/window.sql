-- The counts and ids of the `selected` dead letters. dead_letters/operator/window.sql lists the parameters.
SELECT (
  SELECT coalesce(pg_catalog.json_object_agg(status, count), '{}')
  FROM (SELECT status, pg_catalog.count(*) AS count FROM selected GROUP BY status) counted
) AS by_status, ARRAY(
  SELECT id FROM selected
  ORDER BY
    CASE WHEN $14 IS NULL THEN first_failed_at END DESC NULLS LAST,
    (status = ANY ($14) AND NOT ($13 AND
      \include parts/needs_decision.sql
    )) IS TRUE DESC,
    CASE WHEN $15 THEN -id ELSE id END
  OFFSET $16 LIMIT $17
) AS ids, CASE WHEN (SELECT pg_catalog.count(*) FROM selected) <= $18 THEN (
  SELECT coalesce(pg_catalog.json_agg(alike), '[]')
  FROM (SELECT status, error_code, pg_catalog.array_agg(id) AS ids FROM selected GROUP BY status, error_code) alike
) END AS members, (SELECT pg_catalog.max(id) FROM selected) AS last_id
