-- Reads the last numbers of the outbox tables' own sequences, and lists the sequences of those tables whose numbers are uneven.
-- A sequence that is locked is not waited for.
-- $1 the OIDs of outbox tables that no row of walpost.slot has yet
WITH soon AS MATERIALIZED (
  SELECT pg_catalog.set_config('lock_timeout', '100ms', true)
), outbox AS (
  SELECT (o.oid #>> '{}')::pg_catalog.oid AS oid FROM walpost.slot s, pg_catalog.jsonb_path_query(s.publication, '$.**.table') AS o (oid)
  UNION SELECT pg_catalog.unnest($1)
), owned AS MATERIALIZED (
  SELECT q.* FROM soon, outbox o
    JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.refobjid = o.oid
      AND d.classid = d.refclassid AND d.deptype IN ('a', 'i')
    JOIN pg_catalog.pg_sequence q ON q.seqrelid = d.objid
), used (oid) AS (
  SELECT seqrelid FROM owned
  UNION SELECT d.refobjid FROM outbox o JOIN pg_catalog.pg_attrdef f ON f.adrelid = o.oid
    JOIN pg_catalog.pg_depend d ON d.classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass AND d.objid = f.oid
      AND d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass
  -- Hibernate uses the sequence that is named after the table.
  UNION SELECT s.oid FROM outbox o JOIN pg_catalog.pg_class c ON c.oid = o.oid
    JOIN pg_catalog.pg_class s ON s.relnamespace = c.relnamespace AND s.relname = (c.relname || '_seq')::name
)
SELECT
  (SELECT pg_catalog.jsonb_object_agg(seqrelid::text, coalesce(pg_catalog.pg_sequence_last_value(seqrelid), seqstart - seqincrement))::text
   FROM owned WHERE pg_catalog.has_sequence_privilege(seqrelid, 'SELECT, USAGE')) AS numbers,
  ARRAY(SELECT q.seqrelid FROM used u JOIN pg_catalog.pg_sequence q ON q.seqrelid = u.oid WHERE q.seqcache > 1 OR q.seqincrement <> 1)::text AS uneven
