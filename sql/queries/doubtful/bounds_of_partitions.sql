-- Reads the partitions that may have had rows when they were attached, in the columns of bound_of_table.sql.
-- $1: the table's OID
SELECT partition, order_by, above, since_xid::text::bigint AS since_xid
FROM walpost.partition_coverage($1::pg_catalog.regclass)
WHERE since_xid <> '0' AND above IS DISTINCT FROM ''
