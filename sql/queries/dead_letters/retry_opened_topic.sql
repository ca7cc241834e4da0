-- Makes a page of the dead letters that waited for a topic due within a minute. Those that another session has locked keep their time.
-- $1 slot, $2 topic, $3 the id after which the page begins, $4 its size
WITH page AS MATERIALIZED (
  SELECT id FROM walpost.dead_letter
  -- The index has only the names that Kafka accepts.
  WHERE slot = $1 AND topic = $2 AND pg_catalog.length(topic) <= 249 AND error_class = 'setup'
    AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND id > $3
  ORDER BY id LIMIT $4
  FOR UPDATE SKIP LOCKED
), due AS (
  UPDATE walpost.dead_letter
  SET status = 'pending' /* after TopicOpens */, next_retry_at = pg_catalog.clock_timestamp() + pg_catalog.random() * interval '60 seconds'
  WHERE id = ANY (ARRAY(SELECT id FROM page)) AND status IN ('pending', 'dead') /* allows TopicOpens */
)
SELECT pg_catalog.count(*) AS count, pg_catalog.max(id) AS last_id FROM page
