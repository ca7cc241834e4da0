-- Reads how many rows clean-up has removed from a table.
-- $1: the table, with its schema
SELECT removed_rows FROM walpost.cleanup WHERE outbox = $1
