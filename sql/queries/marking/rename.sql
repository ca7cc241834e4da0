-- Moves the entries of renamed tables to their new names.
-- $1 the former names, $2 the new ones
UPDATE walpost.to_mark SET outbox = ($2::text[])[pg_catalog.array_position($1::text[], outbox)] WHERE outbox = ANY ($1::text[])
