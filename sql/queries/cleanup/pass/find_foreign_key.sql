-- Returns a foreign key that refers to the table or to a partition. Clean-up refuses such a table, because its DELETE
-- could change the other table too, with the rights of that table's owner.
--
-- $1 the outbox table
SELECT conrelid::pg_catalog.regclass::text AS other_table, conname::text AS foreign_key FROM pg_catalog.pg_constraint
WHERE contype = 'f'
  AND confrelid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
LIMIT 1
