-- Counts the open dead letters that wait for each of these topics, up to a limit.
-- $1 slot, $2 topics, $3 the limit
SELECT t AS topic, (
  SELECT pg_catalog.count(*) FROM (
    SELECT FROM walpost.dead_letter
    -- The index has only the names that Kafka accepts.
    WHERE slot = $1 AND topic = t AND pg_catalog.length(topic) <= 249 AND error_class = 'setup'
      AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
    LIMIT $3) limited
) AS count
FROM pg_catalog.unnest($2) t
