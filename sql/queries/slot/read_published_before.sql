-- Reads until when a slot that was restored from a dump had published everything.
-- $1 slot
WITH restored AS (
  SELECT * FROM walpost.mark WHERE xmin IN (SELECT xmin FROM walpost.mark WHERE xmin <> written_by::pg_catalog.xid)
)
SELECT pg_catalog.to_json(
  \include parts/published_before.sql
) #>> '{}' AS published_before
FROM walpost.slot s
WHERE slot = $1
