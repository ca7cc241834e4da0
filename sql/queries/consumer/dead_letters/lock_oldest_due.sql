-- Locks and returns a partition's oldest dead letters that are due for a retry, and makes them replaying.
-- $1 consumer, $2 partition, $3 ids to leave out, $4 how many, $5 the bytes after which no further one is taken
WITH due AS (
  -- These functions give the size without reading the value.
  SELECT d.id, coalesce(pg_catalog.octet_length(d.value), 0) + pg_catalog.pg_column_size(d.headers) AS bytes
  \include parts/due_dead_letters.sql
  ORDER BY d.id LIMIT $4 FOR UPDATE SKIP LOCKED
), taken AS (
  UPDATE walpost.consumer_dead_letter d SET status = 'replaying' /* after Due */,
    replaying_since = CASE WHEN status = 'replaying' THEN replaying_since ELSE pg_catalog.clock_timestamp() END
  WHERE id = ANY (ARRAY(
    SELECT id FROM (SELECT id, pg_catalog.sum(bytes) OVER (ORDER BY id) - bytes AS before FROM due) AS summed
    WHERE before < $5))
  RETURNING
    -- An operator's last action on an open dead letter can only be a replay.
    extract(epoch FROM pg_catalog.clock_timestamp() - d.acted_at)::pg_catalog.float8 AS seconds_since_replay,
    \include parts/columns_for_a_retry.sql
)
SELECT * FROM taken ORDER BY id
