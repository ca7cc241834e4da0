-- Returns whether the table has unsent events, and the slot has published it without storing entries.
--
-- {slot}  the slot's name
SELECT EXISTS (SELECT FROM walpost.covered WHERE slot = {slot} AND outbox = {outbox})
  AND NOT EXISTS (SELECT FROM walpost.marking WHERE slot = {slot} AND outbox = {outbox})
  AND EXISTS (SELECT FROM {table} WHERE ({unsent}) AND {is_event}) AS answer
