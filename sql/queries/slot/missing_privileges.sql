-- Lists what the check of a slot needs, a hardened server revokes from PUBLIC, and this role lacks, as the middle of a GRANT.
SELECT 'EXECUTE ON FUNCTION ' || pg_catalog.string_agg(oid::pg_catalog.regprocedure::text, ', ' ORDER BY proname) AS privileges
FROM pg_catalog.pg_proc
WHERE pronamespace = 'pg_catalog'::pg_catalog.regnamespace AND NOT pg_catalog.has_function_privilege(oid, 'EXECUTE')
  AND proname IN ('pg_control_system', 'pg_control_checkpoint', 'pg_control_recovery', 'pg_current_wal_lsn', 'pg_last_wal_receive_lsn',
    'pg_get_replication_slots', 'pg_stat_get_activity', 'pg_stat_get_wal_senders')
HAVING pg_catalog.count(*) > 0
UNION ALL
SELECT 'SELECT ON ' || pg_catalog.string_agg(name, ', ')
FROM (VALUES ('pg_catalog.pg_replication_slots'), ('pg_catalog.pg_stat_activity'), ('pg_catalog.pg_stat_replication')) v (name)
WHERE NOT pg_catalog.has_table_privilege(name, 'SELECT')
HAVING pg_catalog.count(*) > 0
