-- Lowers the reserve of a slot that is lost, so that one which is created later begins beyond it. It changes nothing if the row has
-- changed since it was read.
SET LOCAL lock_timeout = '100ms';
UPDATE walpost.slot SET reserved_lsn = {reserve}
WHERE slot = {slot} AND epoch = {epoch} AND reserved_lsn = {was}
