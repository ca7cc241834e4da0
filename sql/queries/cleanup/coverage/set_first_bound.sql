-- Records the bound of a slot that has none.
--
-- {above}          the highest order_by of the table
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
-- {slot}           the slot's name
-- {outbox}         the table's name in schema walpost, such as 'public.outbox'
UPDATE walpost.covered SET above = {above}, order_by = {order_by_name} WHERE slot = {slot} AND outbox = {outbox} AND above IS NULL
