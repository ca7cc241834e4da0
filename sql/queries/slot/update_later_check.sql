-- Replaces the later check of a table, unless it has changed since it was read.
UPDATE walpost.backfill SET later_check = {new}::jsonb
WHERE slot = {slot} AND outbox = {outbox} AND later_check = {old}::jsonb
RETURNING slot
