-- For a consumer: reads what became of those of these dead letters that are no longer being sent.
-- $1 ids
SELECT id, status, error_text, false AS is_unmapped,
  (status = 'pending' AND error_class IN ('passing', 'resend')) IS TRUE AS is_outage,
  error_class IS NOT DISTINCT FROM 'resend' AS is_resend,
  error_code IS NOT DISTINCT FROM 'schema_mismatch' AS is_mismatch,
  error_code IS NOT DISTINCT FROM 'version_stale' AS is_stale
FROM walpost.consumer_dead_letter l
WHERE id = ANY ($1) AND status <> 'replaying'
ORDER BY id
