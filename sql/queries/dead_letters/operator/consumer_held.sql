-- For a consumer: names the held events, each with the dead letter behind which it waits.
-- $1 consumer, $2 how many at most
SELECT id, held_behind
FROM walpost.consumer_dead_letter
WHERE consumer = $1 AND status = 'held' AND held_behind IS NOT NULL
LIMIT $2
