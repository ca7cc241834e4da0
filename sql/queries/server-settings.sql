-- What `check` alone looks at, in one row of one JSON column. $1: the publication, $2 schemas and $3 names of the outbox tables.
SELECT pg_catalog.json_build_object(
  'wal_level', pg_catalog.current_setting('wal_level'),
  'max_replication_slots', pg_catalog.current_setting('max_replication_slots')::int,
  'slots', (SELECT pg_catalog.count(*) FROM pg_catalog.pg_replication_slots),
  -- In milliseconds.
  'wal_sender_timeout', (SELECT setting::bigint FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'),
  'is_sender_timeout_ours', (SELECT source = 'client' FROM pg_catalog.pg_settings WHERE name = 'wal_sender_timeout'),
  -- Functions of the server, so that only a superuser takes them from everybody.
  'public_messages', (SELECT coalesce(pg_catalog.json_agg(p.oid::pg_catalog.regprocedure::text ORDER BY p.oid), '[]') FROM pg_catalog.pg_proc p
    WHERE p.proname = 'pg_logical_emit_message' AND p.pronamespace = 'pg_catalog'::pg_catalog.regnamespace
      AND pg_catalog.has_function_privilege('public', p.oid, 'EXECUTE')),
  -- What the statistics count for each outbox table that exists, with its partitions.
  'changes', (WITH RECURSIVE below AS (
      SELECT w.number, c.oid FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) WITH ORDINALITY AS w (schema, name, number)
        JOIN pg_catalog.pg_namespace n ON n.nspname = w.schema
        JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
      UNION SELECT b.number, i.inhrelid FROM below b JOIN pg_catalog.pg_inherits i ON i.inhparent = b.oid)
    SELECT coalesce(pg_catalog.json_agg(t ORDER BY t.table), '[]') FROM (
      SELECT number - 1 AS table, pg_catalog.sum(pg_catalog.pg_stat_get_tuples_updated(oid)) AS updated_rows,
        pg_catalog.sum(pg_catalog.pg_stat_get_tuples_deleted(oid)) AS deleted_rows
      FROM below GROUP BY number) t),
  -- Columns that partition an outbox table, at any level, and look as if they change. An UPDATE then moves a row, which the server counts and
  -- publishes as one more. A column of a partition key, also one in an expression, depends on its own table.
  'moving', (WITH RECURSIVE below AS (
      SELECT w.number, c.oid FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) WITH ORDINALITY AS w (schema, name, number)
        JOIN pg_catalog.pg_namespace n ON n.nspname = w.schema
        JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
      UNION SELECT b.number, i.inhrelid FROM below b JOIN pg_catalog.pg_inherits i ON i.inhparent = b.oid)
    SELECT coalesce(pg_catalog.json_agg(k ORDER BY k.table, k.is_status DESC, k.column), '[]') FROM (
      SELECT DISTINCT b.number - 1 AS table, a.attname AS column, s.is_status
      FROM below b JOIN pg_catalog.pg_partitioned_table p ON p.partrelid = b.oid
        JOIN pg_catalog.pg_depend d ON d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = b.oid
          AND d.refclassid = d.classid AND d.refobjid = b.oid AND d.deptype = 'i'
        JOIN pg_catalog.pg_attribute a ON a.attrelid = b.oid AND a.attnum = d.objsubid
        JOIN pg_catalog.pg_type t ON t.oid = a.atttypid,
        LATERAL (SELECT t.typcategory IN ('B', 'E') OR a.attname ~* 'status|state' AS is_status) s
      WHERE s.is_status OR p.partstrat = 'l' OR NOT (a.attnotnull OR a.atthasdef)) k),
  -- What `init` needs to make schema and publication. The owner of an outbox table makes the latter, and needs CREATE too.
  'creates', pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE'),
  'schema_owner', (SELECT pg_catalog.pg_get_userbyid(nspowner) FROM pg_catalog.pg_namespace WHERE nspname = 'walpost'),
  'schema', (SELECT pg_catalog.has_schema_privilege(oid, 'CREATE') FROM pg_catalog.pg_namespace WHERE nspname = 'walpost'),
  'owners', (SELECT coalesce(pg_catalog.json_agg(pg_catalog.json_build_object('name', o.name, 'is_us', o.is_us, 'creates', o.creates)), '[]')
    FROM (SELECT DISTINCT r.rolname AS name, pg_catalog.pg_has_role(r.oid, 'USAGE') AS is_us,
        pg_catalog.has_database_privilege(r.oid, pg_catalog.current_database(), 'CREATE') AS creates
      FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) AS w (schema, name)
        JOIN pg_catalog.pg_namespace n ON n.nspname = w.schema
        JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
        JOIN pg_catalog.pg_roles r ON r.oid = c.relowner ORDER BY 1) o),
  'denied', (SELECT coalesce(pg_catalog.json_agg(c.relname ORDER BY c.relname), '[]')
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = 'walpost' AND c.relkind IN ('r', 'p') AND c.relname NOT IN ('meta', 'message_setting')
      AND NOT (pg_catalog.has_table_privilege(c.oid, 'SELECT') AND pg_catalog.has_table_privilege(c.oid, 'INSERT')
        AND pg_catalog.has_table_privilege(c.oid, 'UPDATE') AND pg_catalog.has_table_privilege(c.oid, 'DELETE'))),
  -- Tables whose updates and deletes the server refuses while a publication publishes those.
  'keyless', (SELECT coalesce(pg_catalog.json_agg(k.name ORDER BY k.name), '[]') FROM (
    SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) AS name
    FROM pg_catalog.pg_publication_tables t JOIN pg_catalog.pg_publication p USING (pubname)
      JOIN pg_catalog.pg_namespace n ON n.nspname = t.schemaname
      JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
    WHERE t.pubname = $1 AND (p.pubupdate OR p.pubdelete)
      AND (c.relreplident = 'n' OR c.relreplident = 'd'
        AND NOT EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid AND i.indisprimary))
    ORDER BY 1 LIMIT 20) k))
