-- Returns a row if a consumer of this name has positions in this topic.
-- $1 consumer, $2 topic
SELECT FROM walpost.consumer_position WHERE consumer = $1 AND topic = $2 LIMIT 1
