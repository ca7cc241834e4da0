-- Returns the first batches that are due, and the range of order_by in which their rows lie.
--
-- {most_entries}  no further batch is taken once there are this many entries
-- {is_stored}     true, or whether the batch was stored before a cutoff
-- {order_type}    the type of the column that orders the rows
WITH due AS MATERIALIZED (
  SELECT id, sum(entries) OVER (ORDER BY due_at, id) - entries AS entries_before
  FROM (
    SELECT id, due_at, entries FROM walpost.to_mark
    WHERE outbox = {outbox} AND order_column = {order_column} AND id_column = {id_column} AND due_at <= pg_catalog.now()
      -- After a restore, stored_by can lie in the future.
      AND ({is_stored} OR stored_by >= (SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint))
    ORDER BY due_at, id LIMIT {most_entries} + 1
  ) first_due
), taken AS MATERIALIZED (
  SELECT id FROM due WHERE entries_before < {most_entries}
), entry AS MATERIALIZED (
  SELECT pg_catalog.unnest(order_values) AS order_text FROM walpost.to_mark WHERE id = ANY (ARRAY(SELECT id FROM taken))
), typed (value) AS MATERIALIZED (
  -- The first branch has no row, and gives the values the column's collation.
  SELECT {order_by} FROM {table} WHERE false
  UNION ALL SELECT order_text::{order_type} FROM entry WHERE order_text <> ''
)
SELECT ARRAY(SELECT id FROM taken) AS batches,
  EXISTS (SELECT FROM due WHERE entries_before >= {most_entries}) AS are_more_due,
  -- The row of an entry without order_by can be anywhere.
  EXISTS (SELECT FROM entry WHERE order_text = '') AS is_unbounded,
  -- Not every type that has an order has min() and max().
  (SELECT pg_catalog.format('%s', value) FROM (SELECT value FROM typed ORDER BY value LIMIT 1) lowest) AS low,
  (SELECT pg_catalog.format('%s', value) FROM (SELECT value FROM typed ORDER BY value DESC LIMIT 1) highest) AS high
