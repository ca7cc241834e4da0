-- Names the selected dead letters for an action.
-- $13 those are left out whose replay needs a decision
SELECT l.id, l.event_id, l.status,
  \include parts/never_failed.sql
  AS has_never_failed
FROM walpost.dead_letter l
WHERE NOT ($13 AND status IN ('pending', 'dead') /* allows Replay */ AND
    \include parts/needs_decision.sql
  ) AND
  \include parts/selection.sql
