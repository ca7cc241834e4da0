-- Reads the one scope whose event ids handler http sends as Idempotency-Key without a suffix.
-- $1 consumer
SELECT plain_scope FROM walpost.consumer_scope WHERE consumer = $1
