-- Tests by the proof alone whether any partition can have a removable row. If none can, the pass does not read the table.
--
-- {oid}            the outbox table's OID
-- {keep}           setting cleanup.keep, as an interval
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
SELECT min(p.published_xid) IS NOT NULL AS may_have_old_rows
FROM walpost.proof({oid}, {keep}, {order_by_name}) AS p
-- With Infinity, any row of the partition may be from before the slot.
WHERE p.above IS DISTINCT FROM 'Infinity'
  -- Both are NULL until every slot has a position that is older than `keep`.
  AND (p.old_xid IS NOT NULL OR p.old_number IS NOT NULL)
