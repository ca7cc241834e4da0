-- Counts the selected dead letters by status, and names some of them, both as of one moment.
-- $13 those whose replay needs a decision come late, $14 the statuses that come first, or NULL to order by the first failure,
-- $15 newer ones come first, $16 offset, $17 how many, $18 the size up to which `members` names all of them
WITH selected AS MATERIALIZED (
  SELECT l.id, l.status, l.error_code, l.first_failed_at FROM walpost.dead_letter l
  WHERE
    -- shared: selection
    -- $1 owner, $2 ids, $3 event id, $4 further ids of that event, $5 key, $6 topic, $7 error code, $8 statuses, $9 since, $10 until,
    -- $11 the id after which it begins, $12 limit. NULL excludes nothing.
    l.slot = $1 AND ($2 IS NULL OR l.id = ANY ($2)) AND ($3 IS NULL OR l.event_id = $3 OR $4 IS NOT NULL AND l.id = ANY ($4))
    AND ($5 IS NULL OR l.key = $5 OR pg_catalog.convert_to('\x' || pg_catalog.encode(l.key, 'hex'), 'UTF8') = $5)
    AND ($6 IS NULL OR l.topic = $6) AND ($7 IS NULL OR pg_catalog.lower(l.error_code) = pg_catalog.lower($7))
    AND ($8 IS NULL OR l.status = ANY ($8))
    AND ($9 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) >= $9::timestamptz)
    AND ($10 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) < $10::timestamptz)
    AND l.id > $11 ORDER BY l.id LIMIT $12
    -- end
)
SELECT (
  SELECT coalesce(pg_catalog.json_object_agg(status, count), '{}')
  FROM (SELECT status, pg_catalog.count(*) AS count FROM selected GROUP BY status) counted
) AS by_status, ARRAY(
  SELECT id FROM selected
  ORDER BY
    CASE WHEN $14 IS NULL THEN first_failed_at END DESC NULLS LAST,
    (status = ANY ($14) AND NOT ($13 AND
      -- shared: needs decision
      coalesce(error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late'), false)
      -- end
    )) IS TRUE DESC,
    CASE WHEN $15 THEN -id ELSE id END
  OFFSET $16 LIMIT $17
) AS ids, CASE WHEN (SELECT pg_catalog.count(*) FROM selected) <= $18 THEN (
  SELECT coalesce(pg_catalog.json_agg(alike), '[]')
  FROM (SELECT status, error_code, pg_catalog.array_agg(id) AS ids FROM selected GROUP BY status, error_code) alike
) END AS members
