-- Stores applied versions; none goes down. An aggregate uses the row that all scopes of its key try first, or a row
-- of its own if another scope has that one. An aggregate without a scope has no other row, so it takes precedence.
-- $1 consumer; for each aggregate: $2 name of the first row, $3 name of its own row, $4 scope, $5 version
WITH e AS (
  SELECT *, pg_catalog.row_number() OVER (PARTITION BY first ORDER BY scope NULLS FIRST) AS rank
  FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5))
    AS e (first, own, scope, version)
), raised AS (
  INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, scope, version)
  SELECT $1, pg_catalog.sha256(first), scope, version FROM e WHERE rank = 1 ORDER BY 2
  ON CONFLICT (consumer, key_sha256) DO UPDATE
    SET version = greatest(v.version, excluded.version), applied_at = excluded.applied_at,
      scope = coalesce(v.scope, excluded.scope)
    WHERE coalesce(v.scope = excluded.scope, true)
  RETURNING key_sha256
)
INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, scope, version)
SELECT $1, pg_catalog.sha256(own), scope, version FROM e
WHERE rank > 1 OR pg_catalog.sha256(first) NOT IN (SELECT key_sha256 FROM raised) ORDER BY 2
ON CONFLICT (consumer, key_sha256) DO UPDATE
  SET version = greatest(v.version, excluded.version), applied_at = excluded.applied_at
