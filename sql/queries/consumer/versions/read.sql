-- Reads the applied versions and the last tombstones of some aggregates. Each can be in the row that all scopes of its key try
-- first, in a row of its own, or in both. Column number is the index in the arrays, from 1.
-- $1 consumer; for each aggregate: $2 name of the first row, $3 name of its own row, $4 scope
SELECT e.number, v.version, v.tombstone_version, v.tombstone_position, v.tombstone_timeline::pg_catalog.text
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4))
  WITH ORDINALITY AS e (first, own, scope, number),
  pg_catalog.unnest(ARRAY[pg_catalog.sha256(e.first), pg_catalog.sha256(nullif(e.own, e.first))]) AS wanted,
  -- inbox/find.sql explains how this form keeps the plan on the primary key.
  LATERAL (SELECT * FROM walpost.consumer_version
    WHERE consumer = (SELECT $1) AND key_sha256 BETWEEN wanted AND wanted ORDER BY key_sha256 LIMIT 1) AS v
WHERE coalesce(v.scope = e.scope, true) AND v.version IS NOT NULL
