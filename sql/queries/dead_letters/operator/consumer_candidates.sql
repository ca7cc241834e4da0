-- For a consumer: names the selected dead letters for an action.
-- $13 those are left out whose replay needs a decision
SELECT l.id, l.event_id, l.status,
  -- shared: never failed
  coalesce(status = 'held' OR error_code = 'version_gap' OR status = 'replaying' AND error_class IS NULL, false)
  -- end
  AS has_never_failed
FROM (
  {consumer_dead_letters}
) l
WHERE NOT ($13 AND status IN ('pending', 'dead') /* allows Replay */ AND
    (error_code IS NOT DISTINCT FROM 'no_version' AND is_tombstone OR
    -- shared: needs decision
    coalesce(error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late'), false)
    -- end
    )
  ) AND
  {selection}
