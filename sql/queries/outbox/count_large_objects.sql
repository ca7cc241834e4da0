-- Counts the numbers that are OIDs of large objects. Every role may read this catalogue, also without a right on the objects.
-- $1 the numbers
SELECT pg_catalog.count(*) AS objects
FROM pg_catalog.unnest($1::pg_catalog.oid[]) AS sampled (number)
WHERE EXISTS (SELECT FROM pg_catalog.pg_largeobject_metadata object WHERE object.oid = sampled.number)
