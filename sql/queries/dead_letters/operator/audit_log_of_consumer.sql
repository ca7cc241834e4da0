-- Reads a consumer's newest entries of the audit log.
-- $1 consumer, $2 dead letter or NULL, $3 how many, $4 the entry before which they are, or NULL
SELECT pg_catalog.row_to_json(a) AS entry FROM walpost.audit_log a
WHERE a.detail ->> 'consumer' = $1 AND ($2 IS NULL OR a.dead_letter_id = $2) AND ($4 IS NULL OR a.id < $4)
ORDER BY a.id DESC
LIMIT $3
