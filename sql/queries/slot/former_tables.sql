-- Finds recorded tables by their OIDs. The name of one that is gone is NULL.
-- $1 publication, $2 the recorded OIDs and $3 names, $4 the OIDs of the configured tables
SELECT f.oid, n.nspname::text AS schema, c.relname::text AS name,
  EXISTS (SELECT FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_rel r ON r.prpubid = p.oid
    WHERE p.pubname = $1 AND r.prrelid = c.oid) AS is_listed,
  EXISTS (SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) a WHERE a.relid::pg_catalog.oid = ANY ($4)) AS is_attached,
  f.name IN (SELECT s.nspname || '.' || t.relname FROM pg_catalog.pg_class t JOIN pg_catalog.pg_namespace s ON s.oid = t.relnamespace
    WHERE t.relkind IN ('r', 'p') AND t.oid <> ALL ($4)) AS has_namesake
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) AS f (oid, name)
  LEFT JOIN pg_catalog.pg_class c ON c.oid = f.oid AND c.relkind IN ('r', 'p')
  LEFT JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
