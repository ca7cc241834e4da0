-- Stores one batch of entries. The publisher sends nothing while its check waits, so this waits only briefly for a lock.
-- order_values, event_ids: the texts of two arrays with one element for each entry
SET LOCAL lock_timeout = '1s';
INSERT INTO walpost.to_mark (outbox, order_column, id_column, entries, order_values, event_ids)
VALUES ({outbox}, {order_column}, {id_column}, {entries}, {order_values}, {event_ids})
