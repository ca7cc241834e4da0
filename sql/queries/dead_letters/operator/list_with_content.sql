-- Reads the selected dead letters with their content.
SELECT l.key, l.headers::json AS headers, l.payload, l.raw::json AS raw,
  \include parts/details.sql
FROM walpost.dead_letter l
WHERE
  \include parts/selection.sql
