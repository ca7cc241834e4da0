-- Names the topic or the other queue in which a queue's consumer already has positions, if there is one.
-- $1 consumer, $2 queue, $3 the topic_id that marks a queue
SELECT CASE WHEN topic_id = $3 THEN 'queue ' ELSE 'topic ' END || topic AS source FROM walpost.consumer_position
WHERE consumer = $1 AND (topic <> $2 OR topic_id IS DISTINCT FROM $3) LIMIT 1
