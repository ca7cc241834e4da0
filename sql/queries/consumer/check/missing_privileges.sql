-- Returns those of the wanted privileges that the current role lacks. Objects are looked up in the catalog, because
-- a cast of their names needs USAGE on the schema. One that does not exist has no row.
-- For each privilege: $1 schema, $2 table or function, $3 privilege, $4 whether events cannot be applied without it
WITH wanted AS (
  SELECT w.*, n.oid AS namespace
  FROM ROWS FROM (pg_catalog.unnest($1), pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4))
    AS w (schema, name, privilege, is_required) JOIN pg_catalog.pg_namespace n ON n.nspname = w.schema)
SELECT 'USAGE' AS privilege, pg_catalog.format('SCHEMA %I', schema) AS object, true AS is_required
FROM wanted WHERE NOT pg_catalog.has_schema_privilege(namespace, 'USAGE')
UNION SELECT privilege, pg_catalog.format('%I.%I', schema, name), is_required
FROM wanted JOIN pg_catalog.pg_class c ON c.relnamespace = namespace AND c.relname = name
WHERE NOT pg_catalog.has_table_privilege(c.oid, nullif(privilege, 'EXECUTE'))
UNION SELECT privilege, pg_catalog.format('FUNCTION %I.%I(%s)', schema, name,
  pg_catalog.oidvectortypes(p.proargtypes)), is_required
FROM wanted JOIN pg_catalog.pg_proc p ON p.pronamespace = namespace AND p.proname = name
WHERE privilege = 'EXECUTE' AND NOT pg_catalog.has_function_privilege(p.oid, 'EXECUTE')
  AND (schema = 'walpost' OR pg_catalog.oidvectortypes(p.proargtypes) IN ('walpost.event', 'event'))
ORDER BY 1
