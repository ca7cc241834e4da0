-- If the consumer's queue was deleted, returns from when events may be missing, in seconds since 1970. The queue may
-- have had a backlog, so that is the last settled event. The margin is for transactions that committed out of order.
-- $1 consumer
SELECT extract(epoch FROM coalesce((
  SELECT least(i.record_at, i.processed_at) FROM walpost.inbox i
  WHERE i.consumer = $1 AND i.partition = p.partition ORDER BY i.processed_at DESC LIMIT 1
), p.forgotten) - interval '10 minutes')::bigint AS since
FROM walpost.consumer_position p WHERE p.consumer = $1 AND p.has_gap
