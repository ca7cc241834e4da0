-- The size of a publisher's dead letter, in bytes.
(coalesce(pg_catalog.octet_length(payload), 0) + coalesce(pg_catalog.octet_length(key), 0)
  + coalesce(pg_catalog.length(headers::text), 0) + coalesce(pg_catalog.length(raw::text), 0))::bigint
