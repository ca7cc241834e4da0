-- Lists the open transactions that have taken a number of a sequence. Each keeps a lock on it until it ends.
-- $1 the sequence, $2 only those among these transactions, or NULL
SELECT ARRAY(
  SELECT l.virtualtransaction FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_database d ON d.oid = l.database
  WHERE d.datname = pg_catalog.current_database() AND l.relation = $1 AND l.pid IS DISTINCT FROM pg_catalog.pg_backend_pid()
    AND ($2 IS NULL OR l.virtualtransaction = ANY ($2))
) AS transactions
