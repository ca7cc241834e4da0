-- Returns a row unless a table and its partitions are certainly empty. It needs no right on them.
--
-- {relation}  the OID of the outbox table or of a partition
SELECT FROM walpost.partition_coverage({relation}) WHERE pg_catalog.pg_relation_size(partition) > 0 LIMIT 1
