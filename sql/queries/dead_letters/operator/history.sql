-- Reads the entries of the audit log for one dead letter, in their order.
-- $1 id, $2 consumer, or NULL for a publisher
SELECT pg_catalog.json_build_object('at', at, 'who', who, 'verb', verb, 'detail', detail) AS entry
FROM walpost.audit_log
WHERE dead_letter_id = $1 AND detail ->> 'consumer' IS NOT DISTINCT FROM $2
ORDER BY id
