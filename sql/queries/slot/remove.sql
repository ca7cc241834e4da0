-- Deletes all that is recorded of a slot, except its dead letters.
-- A table's entries go with its last slot, or a later slot would mark their rows without having delivered them.
WITH timeline AS (DELETE FROM walpost.timeline WHERE slot = {slot}),
  backfill AS (DELETE FROM walpost.backfill WHERE slot = {slot}),
  passed AS (DELETE FROM walpost.passed WHERE slot = {slot}),
  covered AS (DELETE FROM walpost.covered WHERE slot = {slot} RETURNING outbox),
  entries AS (
    DELETE FROM walpost.to_mark m WHERE m.outbox IN (SELECT outbox FROM covered) AND NOT EXISTS (
      SELECT FROM walpost.covered other JOIN walpost.slot s ON s.slot = other.slot
      -- A slot keeps its row in walpost.covered after the table has left its publication.
      WHERE other.slot <> {slot} AND other.outbox = m.outbox
        AND (pg_catalog.jsonb_path_query_array(s.outboxes, '$.*') ? m.outbox) IS NOT FALSE))
DELETE FROM walpost.slot WHERE slot = {slot}
