-- Reads the positions with all that is needed to compare them with the topic.
-- $1 consumer
SELECT partition, next_offset, topic_id, topic, has_gap, gaps_accepted::bigint
FROM walpost.consumer_position WHERE consumer = $1
