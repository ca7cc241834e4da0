-- Whether the time of one of a partition's dead letters has come, although it may have to wait for another. The server
-- plans this much faster than has_due.sql. Returns no row if the fencing token has changed.
-- $1 consumer, $2 partition, $3 fencing token
SELECT (SELECT d.id FROM walpost.consumer_dead_letter d
  WHERE d.consumer = $1 AND d.partition = $2 AND d.status IN ('pending', 'replaying') /* scheduled */
    AND (d.status = 'replaying' OR d.next_retry_at <= pg_catalog.clock_timestamp())
  -- With EXISTS the planner could hope for an early match, and read the whole table.
  ORDER BY d.id LIMIT 1
) IS NOT NULL AS is_due
FROM walpost.consumer_position WHERE consumer = $1 AND partition = $2 AND token = $3
