-- Returns the transaction below which every slot has passed all rows. NULL means that no row may be deleted.
--
-- {oid}            the outbox table's OID
-- {keep}           setting cleanup.keep, as an interval
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
SELECT min(p.published_xid) AS published_xid FROM walpost.proof({oid}, {keep}, {order_by_name}) AS p
