-- Reads the first and the last of each aggregate's dead letters that wait for an earlier version.
-- Column number is the index in the arrays, from 1.
-- $1 consumer; for each aggregate: $2 key, $3 scope
SELECT e.number, first.version, first.id, (
  SELECT d.version
  -- shared: gap letters
  FROM walpost.consumer_dead_letter d
  WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key
    AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND d.error_code = 'version_gap'
    AND coalesce(d.scope = e.scope, true)
  -- end
  ORDER BY d.version DESC LIMIT 1
) AS last_version
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) WITH ORDINALITY AS e (key, scope, number), LATERAL (
  SELECT d.version, d.id
  -- shared: gap letters
  FROM walpost.consumer_dead_letter d
  WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key
    AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND d.error_code = 'version_gap'
    AND coalesce(d.scope = e.scope, true)
  -- end
  ORDER BY d.version, d.id LIMIT 1
) AS first
