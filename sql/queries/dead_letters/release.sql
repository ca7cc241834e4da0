-- Marks dead letters that this transaction has locked as being sent.
-- $1 ids
UPDATE walpost.dead_letter
SET status = 'replaying' /* after Release */, held_behind = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
WHERE id = ANY ($1)
