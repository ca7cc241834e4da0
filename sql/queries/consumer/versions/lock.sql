-- Locks the version rows of some aggregates, and creates missing ones. WHERE false locks an existing row without
-- writing it. All transactions take these locks in one order.
-- $1 consumer, $2 names of the rows, before hashing
INSERT INTO walpost.consumer_version (consumer, key_sha256)
SELECT DISTINCT $1, pg_catalog.sha256(name) FROM pg_catalog.unnest($2) AS name ORDER BY 2
ON CONFLICT (consumer, key_sha256) DO UPDATE SET version = NULL WHERE false
