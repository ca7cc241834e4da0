-- For a consumer: reads the content of dead letters, without their payloads.
-- $1 consumer, $2 ids, $3 the bytes after which a key is cut, $4 the bytes beyond which headers are left out
SELECT l.id, pg_catalog.substr(l.key, 1, $3) AS key, coalesce(pg_catalog.octet_length(l.key) > $3, false) AS is_key_cut,
  CASE WHEN pg_catalog.octet_length(l.headers::text) <= $4 THEN l.headers::json END AS headers,
  pg_catalog.octet_length(l.value) AS payload_bytes
FROM walpost.consumer_dead_letter l
WHERE l.consumer = $1 AND l.id = ANY ($2)
