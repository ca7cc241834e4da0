-- Lists the columns of the handler's table that draw from a sequence of their own, where either has fewer than 64 bits.
-- $1 schema, $2 name
SELECT a.attname::pg_catalog.text AS name
FROM pg_catalog.pg_class r
  JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace
  JOIN pg_catalog.pg_attribute a ON a.attrelid = r.oid
  JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.refobjid = r.oid AND d.refobjsubid = a.attnum
    AND d.classid = d.refclassid
  JOIN pg_catalog.pg_sequence s ON s.seqrelid = d.objid
WHERE n.nspname = $1::pg_catalog.name AND r.relname = $2::pg_catalog.name
  AND (s.seqmax <= 2147483647 OR a.atttypid IN ('pg_catalog.int2'::pg_catalog.regtype, 'pg_catalog.int4'::pg_catalog.regtype))
ORDER BY a.attnum
