-- Releases and returns the held dead letter that follows each resolved one in its aggregate, unless it has another
-- partition or scope. The search begins behind the resolved one, so it passes none that an old snapshot keeps.
-- $1 ids of the resolved dead letters
WITH successor AS MATERIALIZED (
  SELECT f.id, h.id AS predecessor
  FROM pg_catalog.unnest($1) AS e (id),
    LATERAL (SELECT * FROM walpost.consumer_dead_letter WHERE id = e.id OFFSET 0) AS h,
    LATERAL (SELECT d.id, d.partition, d.scope FROM walpost.consumer_dead_letter d
      -- inbox/facts.sql explains how the array keeps the plan on the key's index.
      WHERE d.consumer = ANY ((SELECT ARRAY[h.consumer])::text[]) AND d.id > h.id
        AND pg_catalog.sha256(d.key) = pg_catalog.sha256(h.key) AND d.key = h.key AND coalesce(d.scope = h.scope, true)
        AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
        AND d.error_code IS DISTINCT FROM 'version_gap' AND d.holds_key
      ORDER BY d.consumer, d.id LIMIT 1) AS f
  WHERE f.partition = h.partition AND f.scope IS NOT DISTINCT FROM h.scope
)
UPDATE walpost.consumer_dead_letter d
SET status = 'replaying' /* after Release */, replaying_since = pg_catalog.clock_timestamp(), held_behind = NULL
-- No partial index matches this form of the condition, so the primary key is used.
WHERE d.id = ANY (ARRAY(SELECT id FROM successor)) AND d.status IS NOT DISTINCT FROM 'held'
RETURNING (SELECT pg_catalog.max(s.predecessor) FROM successor s WHERE s.id = d.id) AS predecessor,
  \include parts/columns_for_a_retry.sql
