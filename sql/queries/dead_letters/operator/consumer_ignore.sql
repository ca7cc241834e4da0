-- Ignores a consumer's dead letters. Those whose status forbids it are passed over, but the function has the last word.
-- $1 ids, in their order; $2 reason
SELECT wanted.id,
  -- PostgreSQL calls a volatile function of the select list after the sort.
  CASE WHEN status IN ('pending', 'replaying', 'held', 'dead') /* allows IgnoreStuck */
  THEN walpost.consumer_ignore(l.id, $2) END AS new_status,
  pg_catalog.clock_timestamp() AS done_at,
  NULL::text AS needs_code,
  \include parts/never_failed.sql
  AS has_never_failed,
  \include parts/dead_letter_state.sql
FROM pg_catalog.unnest($1) WITH ORDINALITY AS wanted (id, place)
  LEFT JOIN walpost.consumer_dead_letter l ON l.id = wanted.id
ORDER BY wanted.place
