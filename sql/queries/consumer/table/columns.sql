-- Describes each column of the handler's table. Returns no row if there is no such table.
-- $1 schema, $2 name
SELECT a.attname::pg_catalog.text AS name, t.oid AS type_oid, t.typcategory = 'A' AS is_array, t.typtype = 'e' AS is_enum,
  -- Without a length and without a domain, because a cast to either would cut a longer text.
  pg_catalog.format_type(t.oid, -1) AS type,
  pg_catalog.format_type(a.atttypid, a.atttypmod) AS declared_type,
  coalesce(nested.innermost, a.atttypid) AS innermost_oid, coalesce(nested.modifier, a.atttypmod) AS modifier,
  a.attgenerated <> '' OR a.attidentity = 'a' AS is_generated, a.attnotnull AS is_not_null,
  a.atthasdef OR a.attidentity <> '' AS has_default,
  a.attnotnull AND NOT a.atthasdef AND a.attidentity = '' AND own.typdefaultbin IS NULL AS needs_value,
  a.attnum = ANY (c.unique_columns) AND a.attnum <> ALL (c.deferrable_columns) AS is_unique,
  nullif(c.collations[pg_catalog.array_position(c.unique_columns, a.attnum)], 0)::pg_catalog.regcollation::pg_catalog.text AS collation,
  a.attnum = ANY (c.loose_columns) AS ignores_spelling,
  c.is_logged, c.has_trigger, c.has_own_cascade, c.has_policies
FROM (
  SELECT r.oid, r.relpersistence = 'p' AS is_logged, r.relhastriggers AND EXISTS (
      -- The bits mean FOR EACH ROW, BEFORE and INSERT.
      SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = r.oid AND g.tgtype & 7 = 7) AS has_trigger,
    r.relhastriggers AND EXISTS (SELECT FROM pg_catalog.pg_constraint k
      WHERE k.conrelid = r.oid AND k.confrelid = r.oid AND k.confdeltype = 'c') AS has_own_cascade,
    pg_catalog.row_security_active(r.oid) AS has_policies, indexes.*
  FROM pg_catalog.pg_class r, LATERAL (
    -- The indexes that ON CONFLICT infers for one column.
    SELECT coalesce(pg_catalog.array_agg(i.indkey[0]), '{}') AS unique_columns,
      pg_catalog.array_agg(i.indcollation[0]) AS collations,
      coalesce(pg_catalog.array_agg(i.indkey[0]) FILTER (WHERE NOT i.indimmediate), '{}') AS deferrable_columns,
      coalesce(pg_catalog.array_agg(i.indkey[0]) FILTER (WHERE
        NOT (SELECT collisdeterministic FROM pg_catalog.pg_collation WHERE oid = i.indcollation[0])), '{}') AS loose_columns
    FROM pg_catalog.pg_index i
    WHERE i.indrelid = r.oid AND i.indisunique AND i.indisvalid AND i.indnkeyatts = 1 AND i.indpred IS NULL) AS indexes
  WHERE r.relname = $2::pg_catalog.name AND r.relkind IN ('r', 'p')
    AND r.relnamespace = (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname = $1::pg_catalog.name)
  -- OFFSET 0 makes the server run a subquery once, and keeps each join a probe.
  OFFSET 0
) AS c,
  LATERAL (SELECT * FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped OFFSET 0) AS a,
  LATERAL (SELECT typbasetype, typcategory, typdefaultbin FROM pg_catalog.pg_type WHERE oid = a.atttypid OFFSET 0) AS own,
  -- The way through domains and arrays. The base type is the first that is no domain.
  LATERAL (
    WITH RECURSIVE step (oid, modifier, is_domain, inner_oid, depth) AS (
      SELECT 0::pg_catalog.oid, a.atttypmod, true, a.atttypid, 0 WHERE own.typbasetype <> 0 OR own.typcategory = 'A'
      UNION ALL
      SELECT y.oid, greatest(step.modifier, y.typtypmod), y.typbasetype <> 0,
        CASE WHEN y.typbasetype <> 0 THEN y.typbasetype WHEN y.typcategory = 'A' THEN y.typelem END, depth + 1
      FROM step, LATERAL (SELECT * FROM pg_catalog.pg_type WHERE oid = step.inner_oid OFFSET 0) AS y)
    SELECT (pg_catalog.array_agg(oid ORDER BY depth) FILTER (WHERE NOT is_domain))[1] AS base,
      pg_catalog.max(oid) FILTER (WHERE inner_oid IS NULL) AS innermost, pg_catalog.max(modifier) AS modifier
    FROM step) AS nested,
  LATERAL (SELECT oid, typcategory, typtype FROM pg_catalog.pg_type WHERE oid = coalesce(nested.base, a.atttypid) OFFSET 0) AS t
ORDER BY a.attnum
