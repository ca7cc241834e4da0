-- Adds the user that a proxy has named to this transaction's entries in the audit log.
-- $1 user, $2 an id below those entries
UPDATE walpost.audit_log SET detail = coalesce(detail, '{}') || pg_catalog.jsonb_build_object('by', $1)
WHERE id > $2 AND xmin = pg_catalog.pg_current_xact_id()::xid
