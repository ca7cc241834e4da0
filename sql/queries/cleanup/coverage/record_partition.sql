-- Records the coverage of one partition, and deletes the records of dropped ones.
--
-- {partition}      the partition's OID
-- {attached}       the first transaction after the one that attached it
-- {since_xid}      the first transaction whose rows are covered; 0 for all
-- {above}          the highest order_by of the rows that it had then; '' if there were none; NULL if that is unknown
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
WITH dropped AS (
  DELETE FROM walpost.covered_partition r WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_class c WHERE c.oid = r.partition)
)
INSERT INTO walpost.covered_partition (partition, attached, since_xid, above, order_by)
VALUES ({partition}, {attached}, {since_xid}, {above}, {order_by_name})
-- shared: replace the record of a partition
ON CONFLICT (partition) DO UPDATE
  SET (attached, since_xid, above, order_by) = (excluded.attached, excluded.since_xid, excluded.above, excluded.order_by)
-- end
