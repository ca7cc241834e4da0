-- Cancels the statement of a transaction for which another session waits, and then returns a row. Only a wait for a table or
-- an index counts. One for the snapshot, as by REINDEX CONCURRENTLY, holds up no insert, and an advisory lock outlasts the transaction.
-- $1 its process, $2 its start, which tells it from a later transaction and from a process of another server
SELECT pg_catalog.pg_cancel_backend(reader.pid)
FROM pg_catalog.pg_stat_get_activity($1) AS reader
WHERE reader.xact_start = $2::timestamptz
  AND EXISTS (SELECT FROM (SELECT pid FROM pg_catalog.pg_locks WHERE NOT granted AND locktype = 'relation' OFFSET 0) AS waiter
    WHERE $1 = ANY (pg_catalog.pg_blocking_pids(waiter.pid)))
