-- For a consumer: adds up the sizes of the payloads, keys and raw rows of the selected dead letters.
SELECT coalesce(pg_catalog.sum(bytes), 0)::bigint AS bytes
FROM (
  SELECT coalesce(pg_catalog.octet_length(l.payload), 0)::bigint + coalesce(pg_catalog.octet_length(l.key), 0)
    + coalesce(pg_catalog.octet_length(l.raw::text), 0) AS bytes
  FROM (
    \include parts/consumer_dead_letters.sql
  ) l
  WHERE
    \include parts/selection.sql
) selected
