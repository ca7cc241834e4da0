-- Returns the transactions that hold the lock of an INSERT on a table or its partitions, or NULL. The lock comes before a row
-- takes its number.
-- $1 table, $2 only these transactions, unless it is NULL
SELECT pg_catalog.array_agg(DISTINCT virtualtransaction) AS writers
FROM pg_catalog.pg_locks
WHERE mode = 'RowExclusiveLock' AND ($2 IS NULL OR virtualtransaction = ANY ($2) OR pid IS NULL)
  AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())
  AND relation IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
