-- Version 7 of schema walpost: exactly-once delivery.

ALTER TABLE walpost.slot ADD once_epochs bigint, ADD last_once_epoch bigint;
COMMENT ON COLUMN walpost.slot.once_epochs IS 'take-overs with guarantee = "exactly-once"; any other rise of the epoch ends the trust in earlier receipts';
COMMENT ON COLUMN walpost.slot.last_once_epoch IS 'the epoch that the last of those take-overs began';
