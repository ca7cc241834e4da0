-- Records that the topic did not exist at the consumer's first start, so all its records are to be read.
-- $1 consumer
UPDATE walpost.consumer_first_start SET topic_was_missing = true WHERE consumer = $1 AND NOT topic_was_missing
