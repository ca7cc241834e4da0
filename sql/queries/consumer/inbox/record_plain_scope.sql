-- Chooses the one scope whose event ids handler http sends as Idempotency-Key without a suffix, and returns it.
-- That is $2, unless the latest events show that another scope has used plain ids. If several have, the service may
-- have seen any plain id, so no scope gets them. Ids with a suffix (@@) and uuids do not count.
-- $1 consumer, $2 the scope of the current event
INSERT INTO walpost.consumer_scope AS s (consumer, plain_scope)
SELECT $1, CASE pg_catalog.count(DISTINCT i.scope) WHEN 0 THEN $2 WHEN 1 THEN pg_catalog.min(i.scope) END
FROM walpost.consumer_position p, LATERAL (SELECT event_id, scope FROM walpost.inbox
  WHERE consumer = $1 AND partition = p.partition ORDER BY processed_at DESC LIMIT 1000) AS i
WHERE p.consumer = $1 AND pg_catalog.strpos(i.event_id, '@@') = 0
  AND pg_catalog.translate(i.event_id, '-{}"', '') !~ '^(urn:uuid:)?[0-9a-fA-F]{32}$'
ON CONFLICT (consumer) DO UPDATE SET plain_scope = s.plain_scope RETURNING plain_scope
