-- Reads the selected dead letters, without their content.
SELECT
  {details}
FROM walpost.dead_letter l
WHERE
  {selection}
