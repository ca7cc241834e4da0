-- Reads what became of those of these dead letters that are no longer being sent.
-- $1 ids
SELECT id, status, error_text, raw IS NOT NULL AS is_unmapped,
  -- A resend keeps its class whatever fails. Only an outage leaves it pending.
  (status = 'pending' AND error_class IN ('passing', 'resend')) IS TRUE AS is_outage,
  error_class IS NOT DISTINCT FROM 'resend' AS is_resend,
  error_code IS NOT DISTINCT FROM 'schema_mismatch' AS is_mismatch,
  error_code IS NOT DISTINCT FROM 'version_stale' AS is_stale
FROM walpost.dead_letter l
WHERE id = ANY ($1) AND status <> 'replaying'
ORDER BY id
