-- Reads the highest applied version of some aggregates. Each can be in the row that all scopes of its key try
-- first, or in a row of its own. Column number is the index in the arrays, from 1.
-- $1 consumer; for each aggregate: $2 name of the first row, $3 name of its own row, $4 scope
SELECT e.number, pg_catalog.max(v.version) AS version
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4))
  WITH ORDINALITY AS e (first, own, scope, number),
  LATERAL (SELECT version FROM walpost.consumer_version
    WHERE consumer = $1 AND key_sha256 = ANY (ARRAY[pg_catalog.sha256(e.first), pg_catalog.sha256(e.own)])
      AND coalesce(scope = e.scope, true) AND version IS NOT NULL OFFSET 0) AS v
GROUP BY 1
