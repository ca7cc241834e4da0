-- Records that a slot stores entries for the table, so that `init` no longer asks about its unsent rows.
--
-- {slot}  the slot's name
INSERT INTO walpost.marking (slot, outbox)
SELECT slot, outbox FROM walpost.covered WHERE slot = {slot} AND outbox = {outbox}
ON CONFLICT DO NOTHING
