-- Stores those entries of a replay whose rows are unsent. A replay of the whole table would otherwise fill walpost.to_mark.
--
-- {order_values}, {event_ids}  the entries, as the texts of two arrays
-- {order_type}                 the type of the column that orders the rows
INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
SELECT {outbox}, {order_column}, {id_column}, count(*), pg_catalog.array_agg(order_text), pg_catalog.array_agg(id_text)
FROM (
  SELECT {order_text} AS order_text, {id_text} AS id_text
  FROM {table} WHERE {order_by} = ANY ({order_values}::{order_type}[]) AND ({unsent}) OFFSET 0
) o
WHERE ((order_text, id_text) IN (SELECT pg_catalog.unnest({order_values}::text[]), pg_catalog.unnest({event_ids}::text[]))) IS TRUE
HAVING count(*) > 0
