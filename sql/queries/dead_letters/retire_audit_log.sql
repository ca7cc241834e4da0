-- Deletes the old entries among the oldest ones of the audit log.
-- $1 seconds to keep them, $2 how many are looked at
DELETE FROM walpost.audit_log
WHERE id IN (
  SELECT id FROM (SELECT id, at FROM walpost.audit_log ORDER BY id LIMIT $2) oldest
  WHERE at < pg_catalog.now() - $1 * interval '1 second')
