-- Removes a batch of old versions, and counts them. That of a key with an open dead letter stays, because a replay
-- is compared with it. A row is named by the hash of the key, or of scope, zero byte and key.
-- $1 consumer, $2 seconds to keep, $3 how many, $4 the headers that can be a scope
WITH old AS (
  DELETE FROM walpost.consumer_version WHERE consumer = $1 AND key_sha256 = ANY (ARRAY(
    SELECT v.key_sha256 FROM walpost.consumer_version v
    WHERE v.consumer = $1 AND v.applied_at < pg_catalog.now() - $2 * interval '1 second'
      AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter d
        WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = v.key_sha256
          AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */)
      AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter d, pg_catalog.jsonb_array_elements(d.headers) AS h (pair)
        WHERE d.consumer = $1 AND d.status IN ('pending', 'replaying', 'held', 'dead') /* open */
          AND pair ->> 0 = ANY ($4)
          AND pg_catalog.sha256(pg_catalog.convert_to(pair ->> 1, 'UTF8') || pg_catalog.decode('00', 'hex') || d.key)
            = v.key_sha256)
    ORDER BY v.applied_at LIMIT $3 FOR UPDATE SKIP LOCKED))
  RETURNING 1)
SELECT pg_catalog.count(*) AS rows FROM old
