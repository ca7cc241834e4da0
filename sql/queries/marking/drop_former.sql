-- Deletes the batches of a former order_by or event id. Another group may use those columns, but it would not leave a batch due so long.
DELETE FROM walpost.to_mark
WHERE outbox = {outbox} AND (order_column, id_column) <> ({order_column}, {id_column})
  AND due_at < pg_catalog.now() - interval '1 day'
