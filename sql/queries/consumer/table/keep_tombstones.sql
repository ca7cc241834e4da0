-- Stores the last tombstones of some keys. The transaction has read the earlier ones under its exclusive lock.
-- $1 consumer; for each tombstone: $2 key, $3 version, $4 position, $5 timeline
INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, version, tombstone_position, tombstone_timeline)
SELECT $1, pg_catalog.sha256(e.key), e.version, e.position, e.timeline
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5))
  AS e (key, version, position, timeline)
ON CONFLICT (consumer, key_sha256) DO UPDATE
  SET version = excluded.version, applied_at = excluded.applied_at,
    tombstone_position = excluded.tombstone_position, tombstone_timeline = excluded.tombstone_timeline
  WHERE v.version IS NULL OR v.version < excluded.version
