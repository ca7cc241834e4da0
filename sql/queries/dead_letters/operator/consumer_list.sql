-- For a consumer: reads the selected dead letters, without their content.
SELECT
  \include parts/consumer_details.sql
FROM (
  \include parts/consumer_dead_letters.sql
) l
WHERE
  \include parts/selection.sql
