-- Selects the newest horizon that was written before a transaction wrote anything, or else the oldest one.
-- {xid}       the transaction
-- {is_valid}  whether horizon m is of this cluster
SELECT m.at, m.numbers, m.uneven_sequences FROM walpost.mark m WHERE {is_valid}
ORDER BY CASE WHEN m.written_by < '{xid}' THEN m.lsn END DESC NULLS LAST, m.lsn LIMIT 1
