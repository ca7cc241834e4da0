-- Sorts ids into the order of their events. Resends and unknown ids come last, and repeated ids once.
-- $1 ids
SELECT id FROM (SELECT DISTINCT id FROM pg_catalog.unnest($1) AS id) wanted LEFT JOIN walpost.dead_letter USING (id)
ORDER BY life, position_lsn, position_ordinal, id
