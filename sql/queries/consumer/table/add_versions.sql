-- Gives their versions to the open dead letters of release 0.10.0, which has them only at the end of their names. Returns
-- those that have failed, and so no longer hold their keys.
-- $1 consumer, $2 partition
WITH changed AS (
  UPDATE walpost.consumer_dead_letter
  SET version = pg_catalog.substring(event_id, '@@(-?[0-9]+)(?:@@tombstone)?$')::bigint, holds_key = error_code IS NULL
  WHERE consumer = $1 AND partition = $2 AND version IS NULL AND status IN ('pending', 'replaying', 'held', 'dead') /* open */
    AND event_id ~ '@@[0-9a-f]+@@-?[0-9]+(@@tombstone)?$'
    AND pg_catalog.regexp_replace(event_id, '@@-?[0-9]+(@@tombstone)?$', '')
      = shared_id || '@@' || pg_catalog.left(coalesce(scope, ''), 200) || '@@' || pg_catalog.to_hex(
        -- shared: key hash
        ('x' || pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256(key), 1, 4), 'hex'))::bit(32)::integer
        -- end
      )
  RETURNING id, holds_key
)
SELECT id FROM changed WHERE NOT holds_key
