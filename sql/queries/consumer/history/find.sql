-- Reads what the inbox and the dead letters have under some names. inbox/find.sql explains the form of the probes.
-- $1 consumer, $2 distinct names
SELECT wanted AS name, coalesce(d.scope, i.scope) AS scope, coalesce(d.key_hash, i.key_hash) AS key_hash,
  coalesce(d.record_at, i.record_at) AS record_at, i.partition AS row_partition, i."offset" AS row_offset, i.processed_at,
  d.id, d.partition, d."offset", d.status, d.error_code
FROM pg_catalog.unnest($2) AS wanted
  LEFT JOIN LATERAL (
    SELECT * FROM walpost.inbox WHERE consumer = (SELECT $1) AND event_id BETWEEN wanted AND wanted
    ORDER BY event_id LIMIT 1) AS i ON true
  LEFT JOIN LATERAL (
    SELECT id, partition, "offset", scope, record_at, status, error_code,
      coalesce(emptied_key_hash,
        \include parts/key_hash.sql
      ) AS key_hash
    FROM walpost.consumer_dead_letter
    -- Most consumers have no dead letter, so one probe saves one for each name.
    WHERE (SELECT true FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1)
      AND consumer = $1 AND event_id = wanted LIMIT 1) AS d ON true
WHERE i.event_id IS NOT NULL OR d.status IS NOT NULL
