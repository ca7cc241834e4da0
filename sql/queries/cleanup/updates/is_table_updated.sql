-- Tests whether a row of the table was ever updated, by the server's statistics or by an earlier record of them.
-- As a subquery, it runs once for the whole statement.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
-- {oid}     the outbox table's OID
SELECT EXISTS (SELECT FROM walpost.cleanup WHERE outbox = {outbox} AND has_updates)
  OR EXISTS (
    SELECT FROM (SELECT {oid}::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree({oid})) t (oid)
    WHERE pg_catalog.pg_stat_get_tuples_updated(t.oid) > 0
  ) AS is_updated
