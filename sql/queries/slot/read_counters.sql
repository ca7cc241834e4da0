-- Reads what the server's statistics have counted for outbox tables, each with its partitions and children. It locks no table.
-- tables: their OIDs; of_all_slots: it adds the tables of each slot; limit: PostgreSQL 14 may wait long for its statistics collector
SET LOCAL statement_timeout = :'limit';

WITH RECURSIVE outbox (oid) AS (
  SELECT (o.oid #>> '{}')::pg_catalog.oid
  FROM walpost.slot s, pg_catalog.jsonb_path_query(s.publication, '$.**.table') AS o (oid) WHERE :'of_all_slots'
  UNION SELECT pg_catalog.unnest(:'tables'::pg_catalog.oid[])
), tree (root, oid) AS (
  SELECT oid, oid FROM outbox
  UNION SELECT t.root, i.inhrelid FROM tree t JOIN pg_catalog.pg_inherits i ON i.inhparent = t.oid
), counted AS (
  SELECT t.root,
    pg_catalog.sum(pg_catalog.pg_stat_get_tuples_inserted(c.oid)) AS inserted,
    pg_catalog.sum(pg_catalog.pg_stat_get_tuples_deleted(c.oid)) AS deleted,
    pg_catalog.hashtextextended(pg_catalog.string_agg(c.oid || '=' || c.relfilenode, ' ' ORDER BY c.oid), 0) AS files
  FROM tree t JOIN pg_catalog.pg_class c ON c.oid = t.oid GROUP BY t.root
)
SELECT pg_catalog.jsonb_build_object(
  'timeline',
    -- shared: timeline
    greatest((pg_catalog.pg_control_recovery()).min_recovery_end_timeline, (pg_catalog.pg_control_checkpoint()).timeline_id)
    -- end
  ,
  -- A crash sets the first time, and a reset of the database or of one table sets the second one.
  'series', (
    SELECT pg_catalog.concat_ws(' ', (pg_catalog.pg_control_system()).system_identifier, d.oid,
      extract(epoch FROM pg_catalog.pg_stat_get_bgwriter_stat_reset_time()), extract(epoch FROM pg_catalog.pg_stat_get_db_stat_reset_time(d.oid)))
    FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database() AND pg_catalog.current_setting('track_counts')::boolean),
  'tables', (
    SELECT coalesce(pg_catalog.jsonb_object_agg(t.root::text, pg_catalog.jsonb_build_object(
      'inserted', t.inserted, 'deleted', t.deleted, 'files', t.files, 'removed', coalesce(u.removed_rows, 0))), '{}')
    FROM counted t JOIN pg_catalog.pg_class c ON c.oid = t.root JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
      LEFT JOIN walpost.cleanup u ON u.outbox = n.nspname || '.' || c.relname)
) AS counters
