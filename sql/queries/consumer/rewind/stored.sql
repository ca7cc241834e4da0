-- Reads what the inbox and the dead letters have of some events. Column number is the index in $2, from 1. What another
-- scope or key has stored under a name is left out.
-- $1 consumer; for each name that an event can have: $2 name, $3 the event's scope, $4 hash of its key
SELECT e.number, i.partition AS row_partition, i."offset" AS row_offset,
  (extract(epoch FROM i.processed_at) * 1000)::bigint AS processed_at,
  d.partition AS letter_partition, d."offset" AS letter_offset, d.status, d.error_code
FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4))
    WITH ORDINALITY AS e (name, scope, key_hash, number)
  -- inbox/find.sql explains how this form keeps the plan on the primary key.
  LEFT JOIN LATERAL (
    SELECT partition, "offset", processed_at, scope, key_hash FROM walpost.inbox
    WHERE consumer = (SELECT $1) AND event_id BETWEEN e.name AND e.name ORDER BY event_id LIMIT 1
  ) AS i ON coalesce(i.scope = e.scope, true) AND coalesce(i.key_hash = e.key_hash, true)
  LEFT JOIN LATERAL (
    SELECT partition, "offset", status, error_code, scope,
      coalesce(emptied_key_hash,
        -- shared: key hash
        ('x' || pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256(key), 1, 4), 'hex'))::bit(32)::integer
        -- end
      ) AS key_hash
    FROM walpost.consumer_dead_letter
    -- Most consumers have no dead letter, so one probe saves one for each name.
    WHERE (SELECT true FROM walpost.consumer_dead_letter WHERE consumer = $1 ORDER BY event_id LIMIT 1)
      AND consumer = $1 AND event_id = e.name LIMIT 1
  ) AS d ON coalesce(d.scope = e.scope, true) AND coalesce(d.key_hash = e.key_hash, true)
WHERE i.partition IS NOT NULL OR d.partition IS NOT NULL
ORDER BY e.number
