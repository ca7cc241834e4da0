-- Gives an open dead letter the position at which the stream has repeated its row.
-- $1 id, $2 generation, $3 LSN, $4 ordinal
UPDATE walpost.dead_letter SET life = $2, position_lsn = $3::pg_catalog.pg_lsn, position_ordinal = $4
WHERE id = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
