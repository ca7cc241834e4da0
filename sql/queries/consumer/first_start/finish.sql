-- Replaces the record of the first start by positions. Of several processes that start at once, one writes them.
-- $1 consumer, $2 topic, $3 partitions, $4 their offsets, $5 Kafka's id of the topic
WITH noted AS (DELETE FROM walpost.consumer_first_start WHERE consumer = $1)
INSERT INTO walpost.consumer_position (consumer, partition, topic, topic_id, next_offset, token)
SELECT $1, p.partition, $2, $5, p.next_offset, 0
FROM ROWS FROM (pg_catalog.unnest($3), pg_catalog.unnest($4)) AS p (partition, next_offset)
WHERE NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1) ORDER BY 2
ON CONFLICT DO NOTHING
