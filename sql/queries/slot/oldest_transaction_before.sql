-- Names the oldest open transaction, if its id is below a given one.
-- $1 transaction id
SELECT 'transaction ' || x || coalesce(
  (SELECT ' of pid ' || pg_catalog.min(pid) FROM pg_catalog.pg_stat_activity WHERE backend_xid = pg_catalog.xid(x)), '') AS name
FROM pg_catalog.pg_snapshot_xmin(pg_catalog.pg_current_snapshot()) x
WHERE x < $1::pg_catalog.xid8
