-- Begins the next attempt of the dead letters whose time has come.
-- $1 slot, $2 how many at most
UPDATE walpost.dead_letter
SET status = 'replaying' /* after Due */, next_retry_at = NULL, acted_by = session_user, acted_at = pg_catalog.clock_timestamp()
WHERE id IN (
  SELECT id FROM walpost.dead_letter
  WHERE slot = $1 AND status = 'pending' /* allows Due */ AND next_retry_at <= pg_catalog.now()
  ORDER BY next_retry_at LIMIT $2
  FOR UPDATE SKIP LOCKED)
