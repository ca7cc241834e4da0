-- The server refuses a DELETE on a table without a replica identity if a publication publishes its deletes. This finds
-- such a publication, and returns the statement that would leave deletes out of it. walpost only prints that statement.
--
-- $1 the outbox table
SELECT pg_catalog.format('ALTER PUBLICATION %I SET (publish = %L)', p.pubname, pg_catalog.concat_ws(', ',
  CASE WHEN p.pubinsert THEN 'insert' END, CASE WHEN p.pubupdate THEN 'update' END, CASE WHEN p.pubtruncate THEN 'truncate' END)) AS fix
FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_tables t ON t.pubname = p.pubname
WHERE p.pubdelete AND pg_catalog.format('%I.%I', t.schemaname, t.tablename)::pg_catalog.regclass
  IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
LIMIT 1
