-- Returns the seconds until the next attempt of any dead letter.
-- $1 slot
SELECT extract(epoch FROM pg_catalog.min(next_retry_at) - pg_catalog.now())::float8 AS seconds
FROM walpost.dead_letter
WHERE slot = $1 AND status = 'pending' /* allows Due */ AND next_retry_at > pg_catalog.now()
