-- For a consumer: reads the selected dead letters with their content.
SELECT l.key, l.headers::json AS headers, l.payload, l.raw::json AS raw,
  \include parts/consumer_details.sql
FROM (
  \include parts/consumer_dead_letters.sql
) l
WHERE
  \include parts/selection.sql
