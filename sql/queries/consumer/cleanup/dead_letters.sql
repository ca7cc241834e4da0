-- Deletes a batch of old resolved dead letters, and empties old ignored ones. Returns the number of both.
-- An ignored one stays, because it keeps a rewind or a repeat from applying its event.
-- $1 consumer, $2 seconds to keep, $3 how many
WITH expired AS MATERIALIZED (
  SELECT id, status FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND status IN ('resolved', 'ignored') /* closed */
    AND NOT is_emptied AND greatest(acted_at, last_failed_at, record_at) < pg_catalog.now() - $2 * interval '1 second'
  LIMIT $3 FOR UPDATE SKIP LOCKED
), deleted AS (
  DELETE FROM walpost.consumer_dead_letter WHERE id = ANY (ARRAY(SELECT id FROM expired WHERE status = 'resolved'))
), emptied AS (
  UPDATE walpost.consumer_dead_letter
  SET is_emptied = true, key = NULL, headers = '[]', value = NULL, error_text = NULL, emptied_key_hash =
    -- shared: key hash
    ('x' || pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256(key), 1, 4), 'hex'))::bit(32)::integer
    -- end
  WHERE id = ANY (ARRAY(SELECT id FROM expired WHERE status = 'ignored'))
)
SELECT pg_catalog.count(*) AS rows FROM expired
