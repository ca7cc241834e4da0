-- For a consumer: counts the events that wait behind each of these dead letters.
-- $1 consumer, $2 ids
SELECT held_behind AS id, pg_catalog.count(*) AS count
FROM walpost.consumer_dead_letter l
WHERE consumer = $1 AND status = 'held' AND held_behind = ANY ($2) AND error_class IS DISTINCT FROM 'resend'
GROUP BY held_behind
