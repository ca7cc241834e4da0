-- Describes each column of the handler's table. Returns no row if there is no such table.
-- $1 schema, $2 name
SELECT a.attname::pg_catalog.text AS name, t.oid AS type_oid,
  -- Without a length and without a domain, because a cast to either would cut a longer text.
  pg_catalog.format_type(t.oid, -1) AS type,
  CASE WHEN t.typcategory = 'A' THEN t.typelem END AS element_oid,
  a.attgenerated <> '' OR a.attidentity = 'a' AS is_generated,
  a.attnotnull AND NOT a.atthasdef AND a.attidentity = '' AND own.typdefaultbin IS NULL AS needs_value,
  a.attnum = ANY (c.unique_columns) AS is_unique,
  c.is_logged, c.has_trigger, c.has_own_cascade, c.has_policies
FROM (
  SELECT r.oid, r.relpersistence = 'p' AS is_logged, r.relhastriggers AND EXISTS (
      -- The bits mean FOR EACH ROW, BEFORE and INSERT.
      SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = r.oid AND g.tgtype & 7 = 7) AS has_trigger,
    r.relhastriggers AND EXISTS (SELECT FROM pg_catalog.pg_constraint k
      WHERE k.conrelid = r.oid AND k.confrelid = r.oid AND k.confdeltype = 'c') AS has_own_cascade,
    pg_catalog.row_security_active(r.oid) AS has_policies,
    -- The indexes that ON CONFLICT can use for one column.
    ARRAY(SELECT i.indkey[0] FROM pg_catalog.pg_index i
      WHERE i.indrelid = r.oid AND i.indisunique AND i.indimmediate AND i.indisvalid AND i.indnkeyatts = 1
        AND i.indpred IS NULL) AS unique_columns
  FROM pg_catalog.pg_class r
  WHERE r.relname = $2::pg_catalog.name AND r.relkind IN ('r', 'p')
    AND r.relnamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = $1::pg_catalog.name)
  -- OFFSET 0 makes the server run a subquery once, and keeps each join a probe.
  OFFSET 0
) AS c,
  LATERAL (SELECT * FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped OFFSET 0) AS a,
  LATERAL (SELECT typbasetype, typdefaultbin FROM pg_catalog.pg_type WHERE oid = a.atttypid OFFSET 0) AS own,
  LATERAL (SELECT oid, typcategory, typelem FROM pg_catalog.pg_type WHERE oid = CASE WHEN own.typbasetype = 0 THEN a.atttypid ELSE (
    WITH RECURSIVE base (oid, depth) AS (
      SELECT own.typbasetype, 1
      UNION ALL
      SELECT (SELECT typbasetype FROM pg_catalog.pg_type WHERE oid = base.oid), depth + 1 FROM base WHERE oid <> 0)
    SELECT oid FROM base WHERE oid <> 0 ORDER BY depth DESC LIMIT 1) END OFFSET 0) AS t
ORDER BY a.attnum
