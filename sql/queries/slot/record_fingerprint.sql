-- Replaces the publication's fingerprint after a harmless change, unless another session has replaced it since it was read.
SET LOCAL lock_timeout = '100ms';
UPDATE walpost.slot SET publication = {current} WHERE slot = {slot} AND publication = {was}
