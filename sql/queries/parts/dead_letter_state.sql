-- Column state: the status of dead letter l, and who has last acted on it, as JSON.
CASE WHEN l.id IS NOT NULL THEN pg_catalog.json_build_object('id', l.id, 'status', status, 'held_behind', held_behind,
  'acted_by', acted_by, 'acted_at', pg_catalog.date_trunc('second', acted_at)) END AS state
