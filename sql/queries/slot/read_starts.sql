-- Reads the server's last start, and the restores of this cluster that were recorded for a slot. An older schema has none.
-- $1 slot
SELECT pg_catalog.jsonb_build_object(
  'started_at', pg_catalog.pg_postmaster_start_time(),
  'wal_end', CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_current_wal_insert_lsn() END,
  'restores', (
    SELECT coalesce(pg_catalog.jsonb_agg(restore), '[]')
    FROM walpost.timeline t, pg_catalog.jsonb_path_query(pg_catalog.to_jsonb(t), '$.restores[*]') AS restore
    WHERE t.slot = $1 AND restore ->> 'cluster' = (SELECT system_identifier::text FROM pg_catalog.pg_control_system())),
  'replayed_to',
    \include parts/end_of_replay.sql
) AS starts
