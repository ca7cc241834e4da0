-- Reads the end of the WAL, its time, and the oldest transaction that is open there: of the cluster, and of this database.
SELECT (pg_catalog.pg_current_wal_insert_lsn() - '0/0'::pg_catalog.pg_lsn)::bigint AS lsn, pg_catalog.now() AS at,
  pg_catalog.pg_snapshot_xmin(snapshot)::text::bigint AS xid,
  coalesce(
    -- A transaction counts unless the server shows that it belongs to another database.
    (SELECT pg_catalog.min(open::text::bigint) FROM pg_catalog.pg_snapshot_xip(snapshot) AS open
     WHERE pg_catalog.xid(open) NOT IN (
       SELECT a.backend_xid FROM pg_catalog.pg_stat_get_activity(NULL) a
       WHERE a.backend_xid IS NOT NULL AND a.datid <> (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())
       UNION ALL
       SELECT transaction FROM pg_catalog.pg_prepared_xacts WHERE database <> pg_catalog.current_database())),
    pg_catalog.pg_snapshot_xmax(snapshot)::text::bigint) AS own_xid
FROM pg_catalog.pg_current_snapshot() AS snapshot
