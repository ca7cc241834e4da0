-- Reads the selected dead letters with their content.
SELECT l.key, l.headers::json AS headers, l.payload, l.raw::json AS raw,
  {details}
FROM walpost.dead_letter l
WHERE
  {selection}
