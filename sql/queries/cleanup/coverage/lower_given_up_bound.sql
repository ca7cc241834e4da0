-- Lowers a bound of read_given_up_bounds.sql to the highest row that remains.
--
-- {highest}        the result of read_highest_remaining.sql
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
-- {above}          the bound
UPDATE walpost.covered SET above = {highest}
WHERE outbox = {outbox} AND order_by = {order_by_name} AND since_xid = '0' AND above = {above}
