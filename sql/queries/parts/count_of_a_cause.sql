-- The columns that describe a group of dead letters with one cause.
CASE WHEN NOT has_failed THEN status END AS status, CASE WHEN has_failed THEN error_code END AS error_code,
pg_catalog.count(*) AS count, pg_catalog.min(id) AS first_id, pg_catalog.min(error_summary) AS summary,
coalesce(pg_catalog.min(error_summary) <> pg_catalog.max(error_summary), false) AS has_other_summaries
