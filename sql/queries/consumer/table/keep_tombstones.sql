-- Stores the versions of tombstones; none goes down.
-- $1 consumer; for each tombstone: $2 key, $3 version
INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, version)
SELECT $1, pg_catalog.sha256(e.key), e.version
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) AS e (key, version)
ON CONFLICT (consumer, key_sha256) DO UPDATE
  SET version = greatest(v.version, excluded.version), applied_at = excluded.applied_at
