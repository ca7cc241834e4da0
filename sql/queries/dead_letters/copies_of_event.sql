-- Finds, for each table, the newest dead letter that has the content of an event which an operator resends.
-- $1 slot, $2 event id, $3 table or '', $4 the id of the resend
-- MATERIALIZED keeps the planner on the index of event ids. In the order of ids it could read all dead letters.
WITH of_event AS MATERIALIZED (
  SELECT id, slot, outbox, status, position_lsn, from_table, headers IS NOT NULL OR raw IS NOT NULL AS has_content
  FROM walpost.dead_letter WHERE event_id = $2
)
SELECT DISTINCT ON (l.outbox) l.id, (SELECT from_table FROM of_event WHERE id = $4) IS TRUE AS wants_row,
  EXISTS (SELECT FROM of_event r WHERE r.slot = $1 AND r.position_lsn IS NULL AND
    \include parts/is_correction.sql
  ) AS is_corrected
FROM of_event l
WHERE l.slot = $1 AND l.id < $4 AND $3 IN ('', l.outbox) AND l.has_content
ORDER BY l.outbox, l.id DESC
