-- Reads a slot's newest entries of the audit log. That names no slot, so those of others without a dead letter are among them.
-- $1 slot, $2 dead letter or NULL, $3 how many, $4 the entry before which they are, or NULL
SELECT pg_catalog.row_to_json(a) AS entry FROM walpost.audit_log a
WHERE a.detail ->> 'consumer' IS NULL AND ($2 IS NULL OR a.dead_letter_id = $2) AND ($4 IS NULL OR a.id < $4)
  AND NOT EXISTS (SELECT FROM walpost.dead_letter d WHERE d.id = a.dead_letter_id AND d.slot <> $1)
ORDER BY a.id DESC
LIMIT $3
