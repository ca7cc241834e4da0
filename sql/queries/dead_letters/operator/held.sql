-- Names the held events, each with the dead letter behind which it waits.
-- $1 owner, $2 how many at most
SELECT id, held_behind
FROM walpost.dead_letter
WHERE slot = $1 AND status = 'held' AND held_behind IS NOT NULL AND error_class IS DISTINCT FROM 'resend'
LIMIT $2
