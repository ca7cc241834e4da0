-- Deletes the open dead letters whose rows a relay takes over. Were they ignored instead, a later backfill would skip those rows.
-- ids: the dead letters
DELETE FROM walpost.dead_letter d USING pg_catalog.unnest({ids}::bigint[]) AS chosen (id)
WHERE d.id = chosen.id AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
