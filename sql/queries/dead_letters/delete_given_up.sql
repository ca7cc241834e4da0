-- Deletes emptied dead letters whose rows have left their table.
-- $1 slot, $2 ids
DELETE FROM walpost.dead_letter WHERE slot = $1 AND id = ANY ($2) AND status = 'ignored'
