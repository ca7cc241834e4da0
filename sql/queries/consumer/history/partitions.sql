-- Reads which offsets of each partition the consumer has passed, and up to what time its inbox was cleaned up.
-- $1 consumer
SELECT partition, next_offset, (extract(epoch FROM forgotten) * 1000)::bigint AS forgotten,
  token = 0 OR first_offset IS NOT NULL AS is_start_known,
  -- If an earlier release has started the consumer, only the inbox shows that it had begun by some offset.
  CASE WHEN token = 0 THEN next_offset ELSE least(next_offset, coalesce(first_offset, (
    SELECT i."offset" FROM walpost.inbox i WHERE i.consumer = p.consumer AND i.partition = p.partition
    ORDER BY i.processed_at LIMIT 1))) END AS first_offset
FROM walpost.consumer_position p WHERE consumer = $1
