-- Records a transaction that `walpost skip` passes, as an ignored dead letter without content, and reserves the WAL up to its end.
-- The epoch rises, so that a publisher which reconnects does not take the slot's new position for another reader's.
WITH dead_letter AS (
  INSERT INTO walpost.dead_letter (
    slot, life, outbox, position_lsn, position_ordinal, status, error_class, error_code, error_text,
    first_failed_at, last_failed_at, acted_by, acted_at)
  SELECT slot, life, '', {commit}::pg_catalog.pg_lsn, 0, 'ignored', 'skipped', {sqlstate}, {error},
    pg_catalog.now(), pg_catalog.now(), session_user, pg_catalog.now()
  FROM walpost.slot WHERE slot = {slot}
  ON CONFLICT (slot, life, position_lsn, position_ordinal) DO UPDATE SET last_failed_at = pg_catalog.now()
  RETURNING id
), entry AS (
  INSERT INTO walpost.audit_log (verb, dead_letter_id, detail) SELECT 'skip', id, {detail}::jsonb FROM dead_letter
)
UPDATE walpost.slot SET epoch = epoch + 1, reserved_lsn = {end}, updated_at = pg_catalog.now()
WHERE slot = {slot}
