-- Ends a stream: lowers the reserve to what it has confirmed, so that any later move of the slot is detected.
-- streamed_xid: older transactions had ended when a check found the publication unchanged
UPDATE walpost.slot SET
  holder = NULL, reserved_lsn = {confirmed}, confirmed_lsn = greatest(confirmed_lsn, {confirmed}),
  streamed_xid = {streamed_xid}, streamed_epoch = epoch, updated_at = pg_catalog.now()
WHERE slot = {slot} AND epoch = {epoch}
