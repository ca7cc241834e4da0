-- Whether the handler's function returns void. NULL: there is none that takes one walpost.event.
-- $1 schema, $2 name
SELECT (
  SELECT p.prorettype = 'pg_catalog.void'::pg_catalog.regtype
  FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
  WHERE n.nspname = $1 AND p.proname = $2 AND p.prokind = 'f' AND p.pronargs = 1
    AND p.proargtypes[0] = 'walpost.event'::pg_catalog.regtype
) AS returns_void
