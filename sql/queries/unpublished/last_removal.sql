-- Reads when clean-up last removed rows from a table.
-- $1: the table, with its schema
SELECT pg_catalog.to_json(last_at) #>> '{}' AS last_at FROM walpost.cleanup WHERE outbox = $1 AND last_at IS NOT NULL
