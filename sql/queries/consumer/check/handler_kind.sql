-- Reads whether a worker has ever owned a partition of the consumer, and whether its handler was table.
-- $1 consumer
SELECT pg_catalog.bool_or(token <> 0) IS TRUE AS has_started, pg_catalog.bool_or(writes_table) IS TRUE AS writes_table
FROM walpost.consumer_position WHERE consumer = $1
