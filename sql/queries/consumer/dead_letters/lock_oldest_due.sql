-- Locks and returns a partition's oldest dead letters that are due for a retry, and makes them replaying.
-- $1 consumer, $2 partition, $3 ids to leave out, $4 how many, $5 the bytes after which no further one is taken
WITH due AS (
  -- These functions give the size without reading the value.
  SELECT d.id, coalesce(pg_catalog.octet_length(d.value), 0) + pg_catalog.pg_column_size(d.headers) AS bytes
  -- shared: due dead letters
  FROM walpost.consumer_dead_letter d
  -- $3 can have thousands of ids. The planner hashes them if a subquery hides their number.
  WHERE d.consumer = $1 AND d.partition = $2 AND d.id NOT IN (SELECT pg_catalog.unnest((SELECT $3)))
    AND d.status IN ('pending', 'replaying') /* scheduled */
    -- A held dead letter becomes replaying when the one before it is closed.
    AND (d.status = 'replaying' OR d.next_retry_at <= pg_catalog.clock_timestamp())
    -- It is the first open one of its aggregate; those that wait for a version come after all others.
    -- OFFSET 0 rules out a join, which would read all open dead letters.
    AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
      WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
        AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */
        AND o.error_code IS DISTINCT FROM 'version_gap'
        AND o.id < CASE WHEN d.error_code = 'version_gap' THEN 9223372036854775807 ELSE d.id END
        AND coalesce(o.scope = d.scope, true) OFFSET 0)
    -- Among those that wait for a version, the lowest comes first.
    AND (d.error_code IS DISTINCT FROM 'version_gap' OR NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
      WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
        AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND o.error_code = 'version_gap'
        AND (o.version, o.id) < (d.version, d.id) AND coalesce(o.scope = d.scope, true) OFFSET 0))
  -- end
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
    -- shared: columns for a retry
    d.id, d.attempts, d.event_id, d.shared_id, d.event_type, d."offset", d.key, d.headers, d.value,
    (extract(epoch FROM d.record_at) * 1000)::bigint AS at,
    d.error_code IS NOT DISTINCT FROM 'version_gap' AS is_gap, d.is_accepted
    -- end
)
SELECT * FROM taken ORDER BY id
