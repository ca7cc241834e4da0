-- Returns the pages of the table, or of its largest partition. A sweep ends there.
--
-- $1 the outbox table's OID
SELECT coalesce(max(pg_catalog.pg_relation_size(oid) / pg_catalog.current_setting('block_size')::int8), 0) AS pages
FROM (SELECT $1::pg_catalog.regclass AS oid UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) AS t
WHERE oid NOT IN (SELECT oid FROM pg_catalog.pg_class WHERE relkind = 'p')
