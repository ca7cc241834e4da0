-- Reads an event's open dead letter, or else its newest. A resend that was not published says nothing about its event.
-- $1 slot, $2 spellings of the event id, $3 table or NULL
SELECT id, status, event_id, outbox, topic, partition, key, record_ms, error_code, held_behind
FROM (SELECT * FROM walpost.dead_letter WHERE event_id = ANY ($2) OFFSET 0) d
WHERE slot = $1 AND outbox = coalesce($3, outbox) AND (position_lsn IS NOT NULL OR status = 'resolved')
ORDER BY status IN ('pending', 'replaying', 'held', 'dead') /* open */ DESC, id DESC
LIMIT 1
