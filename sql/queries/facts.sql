-- All that is watched of one slot, in one row of one JSON column.
-- Each confirmation depends on it, so a view that is read only for a report belongs into a statement of its own.
-- $1 slot, $2 publication, $3 schemas and $4 names of the outbox tables.
-- Names in braces: what differs by the server's version and the database's content, put in by the caller.
WITH wanted AS MATERIALIZED (
  -- The subqueries hide the number of tables from the planner, which would otherwise compile the statement for seconds.
  SELECT w.number, (SELECT c.oid FROM pg_catalog.pg_class c
    WHERE c.relname = w.name AND c.relnamespace = (SELECT n.oid FROM pg_catalog.pg_namespace n WHERE n.nspname = w.schema)) AS oid
  FROM ROWS FROM (pg_catalog.unnest((SELECT $3)), pg_catalog.unnest((SELECT $4))) WITH ORDINALITY AS w (schema, name, number)
), pub AS (
  SELECT p.* , p.xmin::text AS version FROM pg_catalog.pg_publication p WHERE p.pubname = $2
), named AS MATERIALIZED (
  -- Those of the tables, and of the partitioned tables above them, that the publication names.
  SELECT l.oid FROM wanted w, LATERAL (SELECT w.oid UNION SELECT relid FROM pg_catalog.pg_partition_ancestors(w.oid)) l,
    LATERAL (SELECT FROM pg_catalog.pg_publication_rel r WHERE r.prrelid = l.oid AND r.prpubid = (SELECT oid FROM pub) OFFSET 0) r
), slot AS (
  SELECT *, pg_catalog.age(catalog_xmin) AS catalog_xmin_age FROM pg_catalog.pg_replication_slots WHERE slot_name = $1
)
SELECT pg_catalog.json_build_object(
  'now', pg_catalog.clock_timestamp(),
  'database', pg_catalog.current_database(),
  'server', pg_catalog.json_build_object(
    'version', pg_catalog.split_part(pg_catalog.current_setting('server_version'), ' ', 1),
    'version_num', pg_catalog.current_setting('server_version_num')::int,
    'system_identifier', (SELECT system_identifier::text FROM pg_catalog.pg_control_system()),
    'timeline', {timeline},
    'in_recovery', pg_catalog.pg_is_in_recovery(),
    'wal_lsn', {wal_lsn},
    'synchronous_standby_names', pg_catalog.current_setting('synchronous_standby_names'),
    -- The setting exists from PostgreSQL 18 on.
    'idle_slot_seconds', pg_catalog.date_part('epoch',
      nullif(pg_catalog.current_setting('idle_replication_slot_timeout', true), '0')::pg_catalog.interval)::bigint,
    'slot_limit', CASE WHEN pg_catalog.current_setting('max_slot_wal_keep_size') <> '-1' THEN greatest(
      pg_catalog.pg_size_bytes(pg_catalog.current_setting('max_slot_wal_keep_size')),
      pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_keep_size'))) END),
  'slot', (SELECT pg_catalog.to_json(s) FROM slot s),
  -- The standbys that may have a copy of the slot: hot_standby_feedback sets catalog_xmin while one has a logical slot. An inactive
  -- slot counts too, because its standby can still be promoted.
  'standbys', (SELECT coalesce(pg_catalog.json_object_agg(slot_name, restart_lsn), '{{}}') FROM pg_catalog.pg_replication_slots
    WHERE slot_type = 'physical' AND catalog_xmin IS NOT NULL AND restart_lsn IS NOT NULL AND wal_status <> 'lost'),
  'has_physical_slot', EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_type = 'physical'),
  -- Those that keep the most WAL. Column inactive_since exists from PostgreSQL 17 on.
  'other_slots', (SELECT coalesce(pg_catalog.json_agg(o ORDER BY o.restart_lsn), '[]') FROM (
      SELECT s.slot_name, s.plugin, s.active, s.restart_lsn, pg_catalog.age(s.catalog_xmin) AS catalog_xmin_age,
        pg_catalog.to_jsonb(s) ->> 'inactive_since' AS inactive_since
      FROM pg_catalog.pg_replication_slots s WHERE s.slot_name <> $1 AND NOT s.temporary AND s.restart_lsn IS NOT NULL
      ORDER BY s.restart_lsn LIMIT 20) o),
  'holder', (SELECT pg_catalog.json_build_object('pid', s.active_pid, 'client', pg_catalog.host(a.client_addr),
      'application', a.application_name, 'since', a.backend_start, 'sync_state', r.sync_state,
      -- It decodes, and doesn't wait for WAL or for its client.
      'at_work', coalesce(a.wait_event_type, '') NOT IN ('Activity', 'Client'))
    FROM slot s
      LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = s.active_pid
      LEFT JOIN pg_catalog.pg_stat_replication r ON r.pid = s.active_pid
    WHERE s.active_pid IS NOT NULL),
  -- Each table is looked up on its own, and OFFSET keeps the planner to the catalogue's indexes. So the time grows no faster than their number.
  'tables', (SELECT pg_catalog.json_agg((
    WITH tab AS (
      SELECT c.oid, c.relkind, c.relispartition, c.relnamespace FROM pg_catalog.pg_class c WHERE c.oid = w.oid
    ), line AS (
      -- The table and the partitioned tables above it: a publication of any of them covers it.
      SELECT c.* FROM (SELECT w.oid UNION SELECT relid FROM pg_catalog.pg_partition_ancestors(w.oid)) l,
        LATERAL (SELECT oid, relnamespace FROM pg_catalog.pg_class WHERE oid = l.oid OFFSET 0) c
    ), below AS (
      -- The table and all that hold rows of it. Read from pg_inherits, as pg_partition_tree would wait for any DDL on a partition.
      WITH RECURSIVE b AS (
        SELECT w.oid UNION SELECT i.inhrelid FROM b, LATERAL (SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = b.oid OFFSET 0) i)
      SELECT c.* FROM b,
        LATERAL (SELECT oid, relkind, relpersistence, relispartition, reltoastrelid AS toast FROM pg_catalog.pg_class WHERE oid = b.oid OFFSET 0) c
    ), rel AS (
      SELECT r.* FROM line, LATERAL (SELECT r.oid, r.xmin::text AS version, r.prrelid AS relation, {filter} AS filter, {columns} AS columns
        FROM pg_catalog.pg_publication_rel r WHERE r.prrelid = line.oid AND r.prpubid = (SELECT oid FROM pub) OFFSET 0) r
    ), sch AS (
      {schemas}
    )
    SELECT pg_catalog.json_build_object(
      'table', (SELECT pg_catalog.json_build_object('oid', oid::bigint, 'kind', relkind, 'partition', relispartition,
          'columns', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object('name', attname, 'generated', attgenerated) ORDER BY attnum), '[]')
            FROM pg_catalog.pg_attribute WHERE attrelid = tab.oid AND attnum > 0 AND NOT attisdropped),
          'unlogged', (SELECT coalesce(pg_catalog.json_agg(b.oid::pg_catalog.regclass::text ORDER BY b.oid), '[]') FROM below b
            WHERE (b.oid = tab.oid OR b.relispartition) AND b.relpersistence <> 'p'),
          'foreign', (SELECT coalesce(pg_catalog.json_agg(b.oid::pg_catalog.regclass::text ORDER BY b.oid), '[]') FROM below b
            WHERE b.relispartition AND b.relkind = 'f'),
          'children', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object('oid', b.oid::bigint, 'name', b.oid::pg_catalog.regclass::text)
              ORDER BY b.oid), '[]') FROM below b WHERE b.oid <> tab.oid AND NOT b.relispartition))
        FROM tab),
      'published', (SELECT pg_catalog.json_build_object(
          -- The only tables that a publication of all tables lists are those of its EXCEPT clause (PostgreSQL 19).
          'excepted', puballtables AND EXISTS (SELECT FROM rel),
          'names_table', puballtables OR EXISTS (SELECT FROM rel WHERE rel.relation = w.oid)
            OR EXISTS (SELECT FROM sch JOIN tab ON sch.schema = tab.relnamespace),
          'names_root', puballtables OR EXISTS (SELECT FROM rel WHERE rel.relation <> w.oid)
            OR EXISTS (SELECT FROM sch JOIN line ON line.relnamespace = sch.schema WHERE line.oid <> w.oid),
          'filter', (SELECT pg_catalog.min(filter) FROM rel),
          'columns', (SELECT columns FROM rel WHERE columns IS NOT NULL LIMIT 1),
          -- Whatever touches the publication's hold on the table writes one of these rows anew. A table that is not named itself also
          -- leaves the publication by another schema, or as a partition that is detached.
          'fingerprint', pg_catalog.json_build_object(
            'publication', pg_catalog.json_build_object('oid', pub.oid::bigint, 'xmin', pub.version),
            'tables', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object('oid', oid::bigint, 'xmin', version, 'relation', relation::bigint) ORDER BY oid), '[]')
              FROM rel),
            'schemas', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object('oid', oid::bigint, 'xmin', version, 'schema', schema::bigint) ORDER BY oid), '[]')
              FROM sch),
            'reach', (SELECT coalesce(pg_catalog.json_agg(version ORDER BY version), '[]') FROM (
                SELECT d.version FROM line JOIN sch ON sch.schema = line.relnamespace,
                  LATERAL (SELECT d.xmin::text AS version FROM pg_catalog.pg_depend d
                    WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = line.oid AND d.objsubid = 0
                      AND d.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass OFFSET 0) d
                UNION ALL
                SELECT i.version FROM line, LATERAL (SELECT xmin::text AS version FROM pg_catalog.pg_inherits WHERE inhrelid = line.oid OFFSET 0) i
                WHERE line.oid NOT IN (SELECT relation FROM rel)) r
              WHERE NOT puballtables AND NOT EXISTS (SELECT FROM rel WHERE rel.relation = w.oid)),
            -- A changed definition that rewrites a table gives it a new TOAST table; VACUUM FULL, CLUSTER and TRUNCATE don't. If the table was unlogged
            -- until then, nothing else shows it. PostgreSQL forbids that only where the publication names the table itself.
            'rewritten', (SELECT pg_catalog.json_object_agg(b.toast, b.oid::pg_catalog.regclass::text) FROM below b
              WHERE b.oid NOT IN (SELECT oid FROM named)
                AND (SELECT xmin FROM pg_catalog.pg_attribute WHERE attrelid = b.toast AND attnum = -1)
                  <> (SELECT xmin FROM pg_catalog.pg_attribute WHERE attrelid = b.oid AND attnum = -1)),
            'table', w.oid::bigint,
            'filter', (SELECT pg_catalog.min(filter) FROM rel),
            'columns', (SELECT columns FROM rel WHERE columns IS NOT NULL LIMIT 1){attached}))
        FROM pub))) ORDER BY w.number)
    FROM wanted w),
  'publication', (SELECT pg_catalog.json_build_object(
      'insert', pubinsert, 'update', pubupdate, 'delete', pubdelete, 'truncate', pubtruncate,
      'all_tables', puballtables, 'via_root', pubviaroot, 'generated', {generated})
    FROM pub),
  'schema_version', {version},
  'record', {record},
  'backfill', {backfill}
)
