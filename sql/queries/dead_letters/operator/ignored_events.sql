-- Reads the newest events that were given up.
-- $1 slot, $2 how many
SELECT outbox, event_id FROM walpost.dead_letter l
WHERE slot = $1 AND status = 'ignored' AND event_id IS NOT NULL AND NOT
  \include parts/was_resent.sql
ORDER BY id DESC
LIMIT $2
