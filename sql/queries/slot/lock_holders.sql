-- Names the other sessions that have written to the slot's tables in a transaction that is still open.
SELECT pg_catalog.string_agg(DISTINCT 'pid ' || l.pid, ', ') AS pids
FROM pg_catalog.pg_locks l
  JOIN pg_catalog.pg_class c ON c.oid = l.relation
  JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
  JOIN pg_catalog.pg_database d ON d.oid = l.database AND d.datname = pg_catalog.current_database()
WHERE n.nspname = 'walpost' AND c.relname IN ('slot', 'mark', 'passed') AND l.granted AND l.mode <> 'AccessShareLock'
  AND l.pid <> pg_catalog.pg_backend_pid()
