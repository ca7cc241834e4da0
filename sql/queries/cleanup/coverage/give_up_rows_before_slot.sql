-- Records that `walpost cleanup --before-slot` has deleted the rows from before the slot. From now on no row counts as
-- such. A slot or a partition that began after that pass keeps its record.
--
-- {oid}            the outbox table's OID
-- {published_xid}  that of ../shown/read_proof.sql
-- {has_changed}    the result of ../shown/has_changed.sql; nothing is recorded then
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
WITH coverage AS MATERIALIZED ({has_changed}),
partitions AS (
  INSERT INTO walpost.covered_partition (partition, attached, since_xid, above, order_by)
  SELECT partition, attached, '0', '', NULL FROM walpost.partition_coverage({oid})
  WHERE attached <= {published_xid} AND NOT (SELECT has_changed FROM coverage)
  -- shared: replace the record of a partition
  ON CONFLICT (partition) DO UPDATE
    SET (attached, since_xid, above, order_by) = (excluded.attached, excluded.since_xid, excluded.above, excluded.order_by)
  -- end
), slots AS (
  UPDATE walpost.covered SET since_xid = '0'
  WHERE outbox = {outbox} AND since_xid <= {published_xid} AND NOT (SELECT has_changed FROM coverage)
)
SELECT has_changed FROM coverage
