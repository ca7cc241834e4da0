-- Reads the highest order_by that clean-up has removed, if that is a number. A row from version 1 of the schema names no column.
-- $1: the table, with its schema; $2: its column order_by
SELECT removed_to FROM walpost.cleanup
WHERE outbox = $1 AND coalesce(order_by, $2) = $2 AND removed_to IS NOT NULL
