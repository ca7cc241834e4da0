-- Reads the scope that a table with versions takes, and whether the version of any tombstone is kept.
-- $1 consumer
SELECT (SELECT plain_scope FROM walpost.consumer_scope WHERE consumer = $1) AS scope,
  (SELECT true FROM walpost.consumer_version WHERE consumer = $1 ORDER BY key_sha256 LIMIT 1) IS NOT NULL AS has_tombstones
