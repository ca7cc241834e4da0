-- The conditions, order and limit by which an operator selects dead letters l.
-- $1 owner, $2 ids, $3 event id, $4 further ids of that event, $5 key, $6 topic, $7 error code, $8 statuses, $9 since, $10 until,
-- $11 the id after which it begins, $12 limit. NULL excludes nothing.
l.slot = $1 AND ($2 IS NULL OR l.id = ANY ($2)) AND ($3 IS NULL OR l.event_id = $3 OR $4 IS NOT NULL AND l.id = ANY ($4))
AND ($5 IS NULL OR l.key = $5 OR pg_catalog.convert_to('\x' || pg_catalog.encode(l.key, 'hex'), 'UTF8') = $5)
AND ($6 IS NULL OR l.topic = $6) AND ($7 IS NULL OR pg_catalog.lower(l.error_code) = pg_catalog.lower($7))
AND ($8 IS NULL OR l.status = ANY ($8))
AND ($9 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) >= $9::timestamptz)
AND ($10 IS NULL OR coalesce(l.first_failed_at, l.committed_at, l.acted_at) < $10::timestamptz)
AND l.id > $11 ORDER BY l.id LIMIT $12
