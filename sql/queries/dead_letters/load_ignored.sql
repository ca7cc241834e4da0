-- Reads the positions of the ignored dead letters whose rows the stream is about to repeat.
-- $1 slot, $2 generation, $3 where the stream begins
SELECT life, position_lsn::text, position_ordinal
FROM walpost.dead_letter d
WHERE slot = $1 AND life = $2 AND d.position_lsn >= $3::pg_catalog.pg_lsn AND status = 'ignored'
