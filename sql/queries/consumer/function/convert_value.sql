-- Converts a record's value to jsonb as a call of the handler does, to find out whether that was what failed.
-- $1 value
SELECT pg_catalog.convert_from($1, 'UTF8')::pg_catalog.jsonb IS NULL
