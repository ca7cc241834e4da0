-- Reads a page of open dead letters, without their content. What they have in common is sent once, because the link may be slow.
-- $1 slot, $2 the id after which the page begins, $3 its size
SELECT outbox, topic, life, status, held_behind IS NOT NULL AS is_behind, error_class IS NOT DISTINCT FROM 'setup' AS is_of_setup,
  pg_catalog.max(id) AS last_id,
  pg_catalog.array_agg(key) AS keys,
  pg_catalog.array_agg((position_lsn - '0/0'::pg_catalog.pg_lsn)::bigint) AS commits,
  pg_catalog.array_agg(position_ordinal) AS ordinals,
  pg_catalog.array_agg(order_by) AS orders
FROM (
  SELECT * FROM walpost.dead_letter WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND id > $2 ORDER BY id LIMIT $3
) page
GROUP BY outbox, topic, life, status, is_behind, is_of_setup
