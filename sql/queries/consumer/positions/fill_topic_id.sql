-- Stores Kafka's id of the topic in the positions that have none.
-- $1 consumer, $2 id or NULL
UPDATE walpost.consumer_position SET topic_id = $2 WHERE consumer = $1 AND topic_id IS NULL AND $2 IS NOT NULL
