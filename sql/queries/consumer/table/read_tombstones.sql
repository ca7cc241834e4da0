-- Reads the last tombstones of some keys. Column number is the index in $2, from 1.
-- $1 consumer, $2 keys
SELECT e.number, found.version AS tombstone_version, found.tombstone_position, found.tombstone_timeline::pg_catalog.text
FROM (SELECT pg_catalog.sha256(key) AS wanted, number FROM pg_catalog.unnest($2) WITH ORDINALITY AS k (key, number) OFFSET 0) AS e,
  -- inbox/find.sql explains how this form keeps the plan on the primary key.
  LATERAL (SELECT version, tombstone_position, tombstone_timeline FROM walpost.consumer_version
    WHERE consumer = (SELECT $1) AND key_sha256 BETWEEN wanted AND wanted ORDER BY key_sha256 LIMIT 1) AS found
