-- Lists the open transactions that have taken a number of these sequences. nextval keeps its lock on a sequence until the end of the
-- transaction, although that may have neither an id nor a lock on the table.
-- $1 a JSON object whose keys are the OIDs of the sequences
SELECT ARRAY(
  SELECT DISTINCT CASE WHEN l.pid IS NULL THEN 'prepared' ELSE l.virtualtransaction END
  FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_database d ON d.oid = l.database
  WHERE d.datname = pg_catalog.current_database() AND l.mode = 'RowExclusiveLock' AND $1::jsonb ? l.relation::text
    AND l.pid IS DISTINCT FROM pg_catalog.pg_backend_pid()
)::text AS takers
