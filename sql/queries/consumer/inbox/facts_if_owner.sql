-- Reads for a batch up to what time the inbox was cleaned up, which events have a dead letter, and which keys an
-- open dead letter holds. It runs outside a transaction, so it returns no row if the fencing token has changed.
-- $1 consumer, $2 partition, $3 names of the events, $4 their keys, $5 token
-- shared: inbox facts
SELECT
  -- Adding a partition also moves keys between the old ones: from then on an event may have been in any partition.
  (SELECT (extract(epoch FROM pg_catalog.max(p.forgotten)) * 1000)::bigint FROM walpost.consumer_position p
    WHERE p.consumer = $1 AND (p.partition = $2
      OR EXISTS (SELECT FROM walpost.consumer_position o WHERE o.consumer = $1 AND o.added_at IS NOT NULL))
  ) AS forgotten,
  (SELECT (extract(epoch FROM pg_catalog.max(forgotten)) * 1000)::bigint FROM walpost.consumer_position
    WHERE consumer = $1) AS forgotten_anywhere,
  ARRAY(SELECT event_id FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($3)) AS with_letter,
  held.keys AS held_keys, held.scopes AS held_scopes
FROM (SELECT pg_catalog.array_agg(key) AS keys, pg_catalog.array_agg(scope) AS scopes FROM (
  SELECT DISTINCT key, scope FROM walpost.consumer_dead_letter
  WHERE consumer = $1 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
    AND error_code IS DISTINCT FROM 'version_gap' AND key = ANY ($4)
    AND pg_catalog.sha256(key) = ANY (ARRAY(SELECT pg_catalog.sha256(k) FROM pg_catalog.unnest($4) AS k))
) AS letters) AS held
-- end
, walpost.consumer_position mine
WHERE mine.consumer = $1 AND mine.partition = $2 AND mine.token = $5
