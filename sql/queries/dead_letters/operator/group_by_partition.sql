-- Groups a consumer's dead letters by partition, in their order. Keys that have moved between partitions share one group.
-- $1 ids
SELECT pg_catalog.array_agg(id ORDER BY place) AS ids
FROM (
  SELECT wanted.id, wanted.place,
    CASE WHEN d.key IS NULL OR pg_catalog.min(d.partition) OVER of_key = pg_catalog.max(d.partition) OVER of_key
      THEN d.partition END AS partition
  FROM pg_catalog.unnest($1) WITH ORDINALITY AS wanted (id, place) LEFT JOIN walpost.consumer_dead_letter d ON d.id = wanted.id
  WINDOW of_key AS (PARTITION BY d.key)
) placed
GROUP BY partition
ORDER BY pg_catalog.min(place)
