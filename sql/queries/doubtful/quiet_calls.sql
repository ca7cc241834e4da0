-- Selects the transactions that have called walpost.quiet().
-- {since_xid}  the oldest transaction to select
-- {writer}     the xmin of row q, with all 64 bits
SELECT q.xid, q.written_before FROM walpost.quiet_call q
-- A dump can bring the record of a transaction that this cluster has yet to reach.
WHERE q.xid >= {since_xid} AND q.xid <= {writer}
