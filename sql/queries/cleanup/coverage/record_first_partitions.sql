-- Records the partitions that the table had when each of its slots began. They need no bound of their own, because the
-- table's bound applies to them. The catalogue shows their age only until pg_upgrade.
--
-- {oid}     the outbox table's OID
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
INSERT INTO walpost.covered_partition (partition, attached, since_xid, above, order_by)
SELECT partition, attached, '0', '', NULL FROM walpost.partition_coverage({oid})
WHERE NOT is_recorded AND pg_catalog.pg_partition_root({oid}) = {oid} AND attached <= (
  -- A slot begins with its coverage, or with its backfill of all rows. The earliest slot counts.
  SELECT greatest(c.since_xid, b.open_below)
  FROM walpost.covered c
    LEFT JOIN walpost.backfill b ON (b.slot, b.outbox) = (c.slot, c.outbox) AND b.since_xid IS NULL AND b.since_time IS NULL
  WHERE c.outbox = {outbox} ORDER BY 1 LIMIT 1)
ORDER BY partition
-- shared: replace the record of a partition
ON CONFLICT (partition) DO UPDATE
  SET (attached, since_xid, above, order_by) = (excluded.attached, excluded.since_xid, excluded.above, excluded.order_by)
-- end
