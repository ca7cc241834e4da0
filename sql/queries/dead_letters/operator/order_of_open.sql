-- Counts a slot's open dead letters, and finds out whether their values of order_by put those of each key into an order.
-- $1 slot
SELECT coalesce(pg_catalog.sum(count), 0)::bigint AS open,
  pg_catalog.bool_or(is_keyed AND is_ranked AND count > 1) IS TRUE AS has_ties,
  pg_catalog.bool_or(is_keyed AND NOT is_ranked) IS TRUE AS has_unranked
FROM (
  SELECT pg_catalog.count(*) AS count, key IS NOT NULL AS is_keyed, order_by IS NOT NULL AS is_ranked
  FROM walpost.dead_letter
  WHERE slot = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND position_lsn IS NOT NULL
  GROUP BY outbox, topic, key, order_by
) g
