-- Version 7 of schema walpost: what `recover` needs to keep a slot.

ALTER TABLE walpost.slot ADD streamed_xid bigint, ADD streamed_epoch bigint, ADD repeats_to pg_catalog.pg_lsn;
COMMENT ON COLUMN walpost.slot.streamed_xid IS 'older transactions had ended when a check found the publication unchanged, so the stream lacks none of their rows';
COMMENT ON COLUMN walpost.slot.streamed_epoch IS 'streamed_xid counts only in this epoch';
COMMENT ON COLUMN walpost.slot.repeats_to IS 'up to here the stream may bring events that have a dead letter of an earlier generation';
