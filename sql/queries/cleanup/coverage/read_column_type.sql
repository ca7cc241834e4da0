-- Returns the type of a column, if the table still has it.
--
-- $1 the table's OID, $2 the column's name
SELECT atttypid AS type_oid FROM pg_catalog.pg_attribute WHERE attrelid = $1 AND attname = $2
