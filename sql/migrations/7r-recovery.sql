-- Version 7 of schema walpost: the rows that a later change of the publication cannot have left out.

ALTER TABLE walpost.slot ADD streamed_xid bigint, ADD streamed_epoch bigint;
COMMENT ON COLUMN walpost.slot.streamed_xid IS 'older transactions had ended when a check found the publication unchanged, so the stream lacks none of their rows';
COMMENT ON COLUMN walpost.slot.streamed_epoch IS 'streamed_xid counts only in this epoch';
