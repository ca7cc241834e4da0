-- Stores the last tombstones of some aggregates, in the rows that versions/raise.sql has just written.
-- $1 consumer; for each aggregate: $2 name of the first row, $3 name of its own row, $4 scope, $5 version, $6 position, $7 timeline
UPDATE walpost.consumer_version v
SET tombstone_version = found.version, tombstone_position = found.position, tombstone_timeline = found.timeline
FROM (
  SELECT e.*, own.ctid AS address
  FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5),
      pg_catalog.unnest($6), pg_catalog.unnest($7)) AS e (first, own, scope, version, position, timeline),
    pg_catalog.unnest(ARRAY[pg_catalog.sha256(e.first), pg_catalog.sha256(nullif(e.own, e.first))]) AS wanted,
    -- inbox/find.sql explains how this form keeps the plan on the primary key.
    LATERAL (SELECT ctid, scope FROM walpost.consumer_version
      WHERE consumer = (SELECT $1) AND key_sha256 BETWEEN wanted AND wanted ORDER BY key_sha256 LIMIT 1) AS own
  WHERE coalesce(own.scope = e.scope, true)
  OFFSET 0
) AS found
WHERE v.ctid = found.address AND coalesce(v.tombstone_version < found.version, true)
