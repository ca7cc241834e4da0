-- Stores an entry for each unsent event that the slots cover, because an operator says that they delivered to the present topics.
-- It leaves out the rows from before a slot, and those of an accepted gap.
--
-- {rows_with_verdict}  see rows_with_verdict.sql
-- {order_type}         the type of the column that orders the rows
WITH stored AS (
  INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
  SELECT {outbox}, {order_column}, {id_column}, count(*), pg_catalog.array_agg(order_text), pg_catalog.array_agg(id_text)
  FROM (
    SELECT order_text, id_text, (row_number() OVER () - 1) / 5000 AS part FROM ({rows_with_verdict}) judged
    WHERE verdict IN ('removable', 'with_letter') AND (order_text, id_text) <> ('', '')
      -- A backfill of the unsent rows makes the coverage whole, but it has left out the relay's rows that were set back since.
      AND (order_value <= ANY (ARRAY(
        SELECT c.above::{order_type} FROM walpost.covered c
        WHERE c.outbox = {outbox} AND c.since_xid = '0' AND c.order_by = {order_column} AND c.above <> ''))) IS NOT TRUE
  ) covered
  GROUP BY part ORDER BY part
  RETURNING entries
)
INSERT INTO walpost.audit_log (verb, detail)
SELECT 'assume-delivered', pg_catalog.jsonb_build_object('outbox', {outbox}::text, 'rows', coalesce(sum(entries), 0)) FROM stored
RETURNING (detail ->> 'rows')::bigint AS rows
