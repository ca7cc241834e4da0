-- Reads the oldest transaction that writes, while the server keeps more than a file of WAL before the slot's position: that WAL
-- begins with this transaction. Start times of other roles' transactions need pg_read_all_stats.
-- $1 slot
SELECT pg_catalog.to_json(t) AS value
FROM (
  SELECT backend_xid AS xid, pid, application_name AS application, usename AS role, NULL AS prepared, xact_start AS since
  FROM pg_catalog.pg_stat_activity WHERE backend_xid IS NOT NULL
  UNION ALL SELECT transaction, NULL, NULL, owner, gid, prepared FROM pg_catalog.pg_prepared_xacts) t
WHERE (SELECT confirmed_flush_lsn - restart_lsn > 16777216 FROM pg_catalog.pg_replication_slots WHERE slot_name = $1)
ORDER BY pg_catalog.age(t.xid) DESC LIMIT 1
