-- The FROM and WHERE clauses that find a consumer's dead letters d that are due for a retry.
-- $1 consumer, $2 partition, $3 ids to leave out
FROM walpost.consumer_dead_letter d
-- $3 can have thousands of ids. The planner hashes them if a subquery hides their number.
WHERE d.consumer = $1 AND d.partition = $2 AND d.id NOT IN (SELECT pg_catalog.unnest((SELECT $3)))
  AND d.status IN ('pending', 'replaying') /* scheduled */
  -- A held dead letter becomes replaying when the one before it is closed.
  AND (d.status = 'replaying' OR d.next_retry_at <= pg_catalog.clock_timestamp())
  -- No earlier open one holds its aggregate; those that wait for a version come after all others.
  -- EXISTS could become a join, or take another index. Either would read all dead letters, but only the index of the key
  -- has the order of these subqueries. inbox/facts.sql explains the array.
  AND coalesce((SELECT o.id = d.id OR o.id > d.id AND NOT d.holds_key FROM walpost.consumer_dead_letter o
    WHERE o.consumer = ANY ((SELECT ARRAY[$1])::text[]) AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
      AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */
      AND o.error_code IS DISTINCT FROM 'version_gap' AND o.holds_key AND coalesce(o.scope = d.scope, true)
    ORDER BY o.consumer, o.id LIMIT 1), true)
  -- Without a version it keeps its place, also behind those that hold no key. The sum keeps the plan off the primary key.
  AND (d.version IS NOT NULL OR (SELECT o.id FROM walpost.consumer_dead_letter o
    WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
      AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND NOT o.holds_key
      AND o.id + 0 < d.id AND coalesce(o.scope = d.scope, true) ORDER BY o.version LIMIT 1) IS NULL)
  -- Among those that wait for a version, the lowest comes first.
  AND (d.error_code IS DISTINCT FROM 'version_gap' OR (SELECT o.id FROM walpost.consumer_dead_letter o
    WHERE o.consumer = d.consumer AND pg_catalog.sha256(o.key) = pg_catalog.sha256(d.key) AND o.key = d.key
      AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND o.error_code = 'version_gap'
      AND (o.version, o.id) < (d.version, d.id) AND coalesce(o.scope = d.scope, true) ORDER BY o.version, o.id LIMIT 1) IS NULL)
