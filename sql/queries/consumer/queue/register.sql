-- Creates the position of a RabbitMQ queue's consumer at its first start.
-- $1 consumer, $2 the partition that stands for the queue, $3 queue, $4 the topic_id that marks a queue
INSERT INTO walpost.consumer_position (consumer, partition, topic, topic_id, next_offset, token)
VALUES ($1, $2, $3, $4, 0, 0) ON CONFLICT DO NOTHING
