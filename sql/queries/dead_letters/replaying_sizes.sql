-- Reads about how many bytes of memory each of these dead letters takes, in the order of their events, if it is still to be sent.
-- $1 slot, $2 ids
SELECT id,
  -- shared: size
  (coalesce(pg_catalog.octet_length(payload), 0) + coalesce(pg_catalog.octet_length(key), 0)
    + coalesce(pg_catalog.length(headers::text), 0) + coalesce(pg_catalog.length(raw::text), 0))::bigint
  -- end
  AS bytes
FROM walpost.dead_letter
WHERE slot = $1 AND id = ANY ($2) AND status = 'replaying'
ORDER BY life, position_lsn, position_ordinal, id
