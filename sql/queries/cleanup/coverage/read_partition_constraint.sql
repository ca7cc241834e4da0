-- Returns the condition that a partition's rows meet, or NULL if it takes all rows.
--
-- {partition}  the partition's OID
-- {table}      the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
SELECT pg_catalog.pg_get_partition_constraintdef({partition}) AS condition
-- The function locks the partition and then its parent, and DETACH PARTITION does it the other way round.
-- Naming the table locks the parent first, which prevents the deadlock.
WHERE NOT EXISTS (SELECT FROM {table} WHERE false)
