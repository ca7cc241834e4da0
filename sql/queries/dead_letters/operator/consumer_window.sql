-- For a consumer: counts the selected dead letters by status, and names some of them, both as of one moment.
-- $13 those whose replay needs a decision come late, $14 the statuses that come first, or NULL to order by the first failure,
-- $15 newer ones come first, $16 offset, $17 how many, $18 the size up to which `members` names all of them
WITH selected AS MATERIALIZED (
  SELECT l.id, l.status, l.error_code, l.first_failed_at FROM (
    {consumer_dead_letters}
  ) l
  WHERE
    {selection}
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
) END AS members, (SELECT pg_catalog.max(id) FROM selected) AS last_id
