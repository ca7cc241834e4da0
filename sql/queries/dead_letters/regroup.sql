-- Corrects what held dead letters are shown to wait behind.
-- $1 ids, $2 for each the first dead letter of its key, or NULL if it is the first itself
UPDATE walpost.dead_letter d SET held_behind = coalesce($2[pg_catalog.array_position($1, id)],
  \include parts/awaited.sql
)
-- No partial index matches this test of the status, so the primary key is used.
WHERE id = ANY ($1) AND (status = 'held') IS TRUE
