-- Returns the number of pages of the largest of some tables.
-- $1 their names
SELECT pg_catalog.max(pg_catalog.pg_relation_size(name::pg_catalog.regclass)) / pg_catalog.current_setting('block_size')::int AS pages
FROM pg_catalog.unnest($1) AS name
