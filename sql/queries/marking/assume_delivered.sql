-- Stores an entry for each unsent event that the slots cover, because an operator says that they delivered to the present topics.
-- It leaves out the rows from before a slot, and those of an accepted gap.
--
-- {rows_with_verdict}  see rows_with_verdict.sql
WITH stored AS (
  INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
  SELECT {outbox}, {order_column}, {id_column}, count(*), pg_catalog.array_agg(order_text), pg_catalog.array_agg(id_text)
  FROM (
    SELECT order_text, id_text, (row_number() OVER () - 1) / 5000 AS part FROM ({rows_with_verdict}) judged
    WHERE verdict IN ('removable', 'with_letter') AND (order_text, id_text) <> ('', '')
  ) covered
  GROUP BY part ORDER BY part
  RETURNING entries
)
INSERT INTO walpost.audit_log (verb, detail)
SELECT 'assume-delivered', pg_catalog.jsonb_build_object('outbox', {outbox}::text, 'rows', coalesce(sum(entries), 0)) FROM stored
RETURNING (detail ->> 'rows')::bigint AS rows
