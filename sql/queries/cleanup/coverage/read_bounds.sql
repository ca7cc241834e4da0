-- Returns the record of each slot that may lack rows of the table. A slot lacks none if since_xid is 0, or if the table
-- was empty when the slot began.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
SELECT slot, since_xid::text AS since_xid, above, order_by FROM walpost.covered
WHERE outbox = {outbox} AND since_xid <> '0' AND above IS DISTINCT FROM ''
