-- Returns how many entries wait, for how long the oldest batch has been due, and a cutoff. The server takes the snapshot before it
-- reads the end of the WAL, so all transactions that are visible in it have committed below that LSN.
SELECT coalesce(sum(entries), 0) AS entries,
  coalesce(sum(entries) FILTER (WHERE due_at <= pg_catalog.now()), 0) AS due_entries,
  greatest(extract(epoch FROM pg_catalog.now() - min(due_at)), 0)::float8 AS overdue_seconds,
  pg_catalog.pg_current_snapshot()::text AS snapshot, pg_catalog.pg_current_wal_insert_lsn()::text AS lsn
FROM walpost.to_mark
WHERE outbox = {outbox} AND order_column = {order_column} AND id_column = {id_column}
