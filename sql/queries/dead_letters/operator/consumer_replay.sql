-- Replays a consumer's dead letters. Those whose status forbids it are passed over, but the function has the last word.
-- $1 ids, in their order; $2 how far the selection reaches: failed, open or named
SELECT wanted.id,
  -- PostgreSQL calls a volatile function of the select list after the sort.
  CASE WHEN status IN ('pending', 'dead') /* allows Replay */ AND NOT ($2 = 'failed' AND
      (error_code IS NOT DISTINCT FROM 'no_version' AND (value IS NULL OR has_delete_type) OR
      \include parts/needs_decision.sql
      )
    )
    -- Accepting a version a second time is no error.
    OR $2 <> 'failed' AND status = 'replaying' AND error_code IN ('version_gap', 'version_late')
    OR $2 = 'named' AND status = 'ignored' /* allows Reopen */
  THEN walpost.consumer_replay(l.id) END AS new_status,
  pg_catalog.clock_timestamp() AS done_at,
  CASE WHEN $2 = 'failed' AND status IN ('pending', 'dead') /* allows Replay */ AND
    (error_code IS NOT DISTINCT FROM 'no_version' AND (value IS NULL OR has_delete_type) OR
    \include parts/needs_decision.sql
    )
  THEN error_code END AS needs_code,
  \include parts/never_failed.sql
  AS has_never_failed,
  \include parts/dead_letter_state.sql
FROM pg_catalog.set_config('walpost.replay_reach', $2, true),
  pg_catalog.unnest($1) WITH ORDINALITY AS wanted (id, place)
  LEFT JOIN walpost.consumer_dead_letter l ON l.id = wanted.id
ORDER BY wanted.place
