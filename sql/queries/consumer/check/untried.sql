-- Lists what can refuse or change a row of the handler's table, and only a write would show.
-- $1 schema, $2 name, $3 the column that drops duplicates
WITH own AS (
  SELECT r.oid FROM pg_catalog.pg_class r JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace
  WHERE n.nspname = $1::pg_catalog.name AND r.relname = $2::pg_catalog.name)
SELECT 'constraint ' || conname AS what FROM own JOIN pg_catalog.pg_constraint ON conrelid = own.oid WHERE contype IN ('c', 'f', 'x')
UNION ALL
SELECT 'index ' || (SELECT relname FROM pg_catalog.pg_class WHERE oid = i.indexrelid)
FROM own JOIN pg_catalog.pg_index i ON i.indrelid = own.oid
WHERE i.indisunique AND NOT (i.indnkeyatts = 1 AND i.indkey[0] IN (
  SELECT attnum FROM pg_catalog.pg_attribute WHERE attrelid = own.oid AND attname = $3::pg_catalog.name))
UNION ALL
SELECT 'trigger ' || tgname FROM own JOIN pg_catalog.pg_trigger ON tgrelid = own.oid WHERE NOT tgisinternal AND tgenabled <> 'D'
UNION ALL
SELECT 'policy ' || polname FROM own JOIN pg_catalog.pg_policy ON polrelid = own.oid WHERE pg_catalog.row_security_active(own.oid)
ORDER BY 1
