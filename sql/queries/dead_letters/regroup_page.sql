-- Reads a page of open dead letters by key and position.
-- $1 slot; the dead letter after which the page begins: $2 hash of its key, $3 generation, $4 LSN, $5 ordinal; $6 size
SELECT id, topic, held_behind, pg_catalog.sha256(key) AS hash, life, position_lsn::text AS lsn, position_ordinal
FROM walpost.dead_letter
WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND (life, position_lsn, position_ordinal) IS NOT NULL
  AND (pg_catalog.sha256(key), life, position_lsn, position_ordinal) > ($2, $3, $4::pg_catalog.pg_lsn, $5)
ORDER BY pg_catalog.sha256(key), life, position_lsn, position_ordinal
LIMIT $6
