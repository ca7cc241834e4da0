-- Reads what each transaction must know, more cheaply than columns.sql. The table must be locked.
-- Column definition changes with the result of columns.sql, and is NULL if there is no such table. It misses only a new name of a
-- collation, or of a type within a domain or an array. The statement that has the old name then fails, and the layout is read again.
-- $1 consumer, $2 schema, $3 name
SELECT (
    -- Each change of a row in the catalogue gives it a new xmin. Another server may use the same transaction ids again.
    SELECT ROW(pg_catalog.pg_postmaster_start_time(), r.oid, r.xmin, pg_catalog.row_security_active(r.oid),
      ARRAY(SELECT ROW(a.xmin,
          -- Built-in types have lower OIDs, and do not change. The name includes that of the type's schema.
          CASE WHEN a.atttypid >= 16384 THEN
            (SELECT ROW(t.xmin, pg_catalog.format_type(t.oid, -1)) FROM pg_catalog.pg_type t WHERE t.oid = a.atttypid) END)
        FROM pg_catalog.pg_attribute a WHERE a.attrelid = r.oid AND a.attnum > 0),
      ARRAY(SELECT xmin FROM pg_catalog.pg_index WHERE indrelid = r.oid),
      -- A foreign key has triggers too.
      ARRAY(SELECT xmin FROM pg_catalog.pg_trigger WHERE tgrelid = r.oid))::pg_catalog.text
    FROM pg_catalog.pg_class r
    WHERE r.relname = $3::pg_catalog.name AND r.relkind IN ('r', 'p')
      AND r.relnamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = $2::pg_catalog.name)
  ) AS definition,
  -- Whether the consumer has a dead letter, open or closed.
  (SELECT true FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1) IS NOT NULL AS has_letters,
  -- Whether an open one holds no key.
  (SELECT true FROM walpost.consumer_dead_letter
    WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND NOT holds_key
    ORDER BY pg_catalog.sha256(key), version LIMIT 1) IS NOT NULL AS has_failed_keys
