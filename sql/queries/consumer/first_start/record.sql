-- Records when a consumer with from = "latest" first tried to start, and returns that record. An earlier one is
-- kept unless it is for another source. Returns no row once the consumer has positions.
-- $1 consumer, $2 source: brokers and topic, $3 time in milliseconds
INSERT INTO walpost.consumer_first_start AS f (consumer, source, started_at)
SELECT $1, $2, pg_catalog.to_timestamp($3 / 1000.0)
WHERE NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1)
ON CONFLICT (consumer) DO UPDATE SET source = excluded.source,
  started_at = CASE WHEN f.source = excluded.source THEN f.started_at ELSE excluded.started_at END,
  topic_was_missing = f.topic_was_missing AND f.source = excluded.source
RETURNING (extract(epoch FROM started_at) * 1000)::bigint AS started_at, topic_was_missing
