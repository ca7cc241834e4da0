-- Finds, for each table, the newest dead letter that has the content of an event which an operator resends.
-- $1 slot, $2 event id, $3 table or '', $4 the id of the resend
SELECT DISTINCT ON (e.outbox) e.id, (SELECT from_table FROM walpost.dead_letter WHERE id = $4) IS TRUE AS wants_row
-- OFFSET keeps the planner on the index of event ids. In the order of ids it could read all dead letters.
FROM (SELECT * FROM walpost.dead_letter WHERE event_id = $2 OFFSET 0) e
WHERE e.slot = $1 AND e.id < $4 AND $3 IN ('', e.outbox) AND (e.headers IS NOT NULL OR e.raw IS NOT NULL)
ORDER BY e.outbox, e.id DESC
