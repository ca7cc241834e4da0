-- Reads a page of a partition's open dead letters, each with its stored event id and the header or value from
-- which the current configuration would read it. Of several headers with one name the last counts.
-- $1 consumer, $2 partition, $3 name of the header, $4 the id after which the page begins, $5 how many,
-- $6 whether to read the values, $7 their bytes after which the page ends
SELECT id, event_id, CASE WHEN pg_catalog.jsonb_typeof(header) = 'string' THEN header #>> '{}' END AS header,
  value, scope, key_hash
FROM (
  SELECT *, pg_catalog.sum(pg_catalog.octet_length(value))
    OVER (ORDER BY id ROWS UNBOUNDED PRECEDING EXCLUDE CURRENT ROW) AS bytes_before
  FROM (
    SELECT id, coalesce(shared_id, event_id) AS event_id, headers, CASE WHEN $6 THEN value END AS value, scope,
      \include parts/key_hash.sql
      AS key_hash
    FROM walpost.consumer_dead_letter
    WHERE consumer = $1 AND partition = $2 AND status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND id > $4
    ORDER BY id LIMIT $5
  ) AS letters
) AS page LEFT JOIN LATERAL (
  SELECT pair -> 1 AS header FROM pg_catalog.jsonb_array_elements(headers) WITH ORDINALITY AS h (pair, n)
  WHERE pair ->> 0 = $3 ORDER BY n DESC LIMIT 1
) AS last ON true
WHERE coalesce(bytes_before, 0) < $7 ORDER BY id
