-- Returns the bounds that remain after give_up_rows_before_slot.sql. Only audits use them.
--
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
SELECT DISTINCT above FROM walpost.covered WHERE outbox = {outbox} AND order_by = {order_by_name} AND since_xid = '0' AND above <> ''
