-- Tells clean-up that the slot publishes every row of these tables, however old.
UPDATE walpost.covered SET since_xid = '0', above = NULL
WHERE slot = {slot} AND outbox = ANY ({tables}::text[])
