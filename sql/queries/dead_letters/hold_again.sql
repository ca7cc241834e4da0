-- Holds a released dead letter again, because an earlier one of its key has failed.
-- $1 id; that earlier one: $2 generation, $3 LSN, $4 ordinal
UPDATE walpost.dead_letter d SET status = 'held' /* after Return */, held_behind = (
  SELECT c.id FROM walpost.dead_letter c
  WHERE c.slot = d.slot AND c.life = $2 AND c.position_lsn = $3::pg_catalog.pg_lsn AND c.position_ordinal = $4)
WHERE d.id = $1 AND d.status = 'replaying' /* allows Return */
