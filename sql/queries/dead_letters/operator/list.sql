-- Reads the selected dead letters, without their content.
SELECT
  \include parts/details.sql
FROM walpost.dead_letter l
WHERE
  \include parts/selection.sql
