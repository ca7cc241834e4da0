-- The table's present proof.
--
-- {oid}            the outbox table's OID
-- {keep}           setting cleanup.keep, as an interval
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
walpost.proof({oid}, {keep}, {order_by_name})
