-- Returns whether other rows count as from before the slot than at the time of read_proof.sql, or whether no row may be deleted now.
-- A partition that was added since is no change, because none of its rows was shown.
--
-- {shown_proof}    the result of proof.sql
-- {oid}            the outbox table's OID
-- {keep}           setting cleanup.keep, as an interval
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
SELECT EXISTS (
  SELECT FROM {shown_proof} AS shown JOIN walpost.proof({oid}, {keep}, {order_by_name}) AS p ON p.partition = shown.partition
  WHERE (p.since_xid, p.above) IS DISTINCT FROM (shown.since_xid, shown.above) OR p.published_xid IS NULL
) AS has_changed
