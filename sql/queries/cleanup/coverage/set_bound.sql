-- Records a slot's bound, unless its coverage has begun again since read_bounds.sql.
--
-- {above}          the highest order_by of the rows from before the slot; '' if there were none
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
-- {slot}           the slot's name
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
-- {xid}            the since_xid that read_bounds.sql has returned
UPDATE walpost.covered SET above = {above}, order_by = {order_by_name} WHERE slot = {slot} AND outbox = {outbox} AND since_xid = {xid}
