-- Column may_have_due: whether partition p has a dead letter whose retry is due, even if an earlier one holds its key.
(SELECT d.id FROM walpost.consumer_dead_letter d
  WHERE d.consumer = p.consumer AND d.partition BETWEEN p.partition AND p.partition
    AND d.status IN ('pending', 'replaying') /* scheduled */
    AND (d.status = 'replaying' OR d.next_retry_at <= pg_catalog.clock_timestamp())
  -- The primary key lacks this order. With = or EXISTS the planner could expect an early match, and read all rows.
  ORDER BY d.partition, d.id LIMIT 1
) IS NOT NULL AS may_have_due
