-- Returns how many entries wait, and for how long the oldest batch has been due.
SELECT coalesce(sum(entries), 0) AS entries,
  greatest(extract(epoch FROM pg_catalog.now() - min(due_at)), 0)::float8 AS overdue_seconds
FROM walpost.to_mark
WHERE outbox = {outbox} AND order_column = {order_column} AND id_column = {id_column}
