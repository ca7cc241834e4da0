-- Records the current subscription to the consumer's queue.
-- $1 consumer, $2 prefetch, $3 subscriptions that got messages at this position, $4 the position
INSERT INTO walpost.consumer_subscription (consumer, prefetch, attempts, next_offset) VALUES ($1, $2, $3, $4)
ON CONFLICT (consumer) DO UPDATE
  SET (prefetch, attempts, next_offset) = (excluded.prefetch, excluded.attempts, excluded.next_offset)
