-- Reads the highest order_by that clean-up has removed, if that is a number. Version 1 of the schema does not record its column.
-- $1: the table, with its schema; $2: its column order_by
SELECT removed_to FROM walpost.cleanup c
WHERE outbox = $1 AND coalesce(pg_catalog.to_jsonb(c) ->> 'order_by', $2) = $2 AND removed_to IS NOT NULL
