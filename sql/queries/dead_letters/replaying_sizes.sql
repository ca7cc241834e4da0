-- Reads about how many bytes of memory each of these dead letters takes, in the order of their events, if it is still to be sent.
-- $1 slot, $2 ids
SELECT id,
  \include parts/dead_letter_size.sql
  AS bytes
FROM walpost.dead_letter
WHERE slot = $1 AND id = ANY ($2) AND status = 'replaying'
ORDER BY life, position_lsn, position_ordinal, id
