-- Returns the session with the oldest snapshot among the transactions that began over ten minutes ago. It keeps vacuum
-- from freeing deleted rows. The start times of other roles' transactions need pg_read_all_stats.
SELECT pid, coalesce(nullif(application_name, ''), 'unknown application') AS application, coalesce(usename::text, 'unknown role') AS role
FROM pg_catalog.pg_stat_activity
WHERE backend_xmin IS NOT NULL AND datname = pg_catalog.current_database() AND pid <> pg_catalog.pg_backend_pid()
  AND xact_start < pg_catalog.now() - interval '10 minutes'
ORDER BY pg_catalog.age(backend_xmin) DESC LIMIT 1
