-- Returns a row if a process runs the consumer. The server cuts application names, so a prefix counts.
-- $1 consumer
SELECT FROM pg_catalog.pg_stat_activity
WHERE datname = pg_catalog.current_database() AND application_name <> ''
  AND pg_catalog.starts_with('walpost:consume:' || $1, application_name)
LIMIT 1
