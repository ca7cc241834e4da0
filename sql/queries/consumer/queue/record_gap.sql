-- Records that the consumer's queue was deleted. A queue that was never read may just not be created yet.
-- $1 consumer
UPDATE walpost.consumer_position SET has_gap = true
WHERE consumer = $1 AND (next_offset > 0 OR EXISTS (SELECT FROM walpost.consumer_subscription WHERE consumer = $1))
