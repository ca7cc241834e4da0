-- Reads a consumer's newest entries of the audit log.
-- $1 consumer, $2 dead letter or NULL, $3 how many
SELECT pg_catalog.row_to_json(a) AS entry FROM walpost.audit_log a
WHERE a.detail ->> 'consumer' = $1 AND ($2 IS NULL OR a.dead_letter_id = $2)
ORDER BY a.id DESC
LIMIT $3
