-- Turns a result of read_proof.sql back into the rows that walpost.proof had returned.
--
-- {partitions}, {letter_keys}  its columns of those names
pg_catalog.unnest(ARRAY(
  SELECT pg_catalog.jsonb_populate_record(bounds, pg_catalog.jsonb_build_object('letter_keys', {letter_keys}::jsonb))
  FROM pg_catalog.jsonb_populate_recordset(NULL::walpost.bounds, {partitions}::jsonb) AS bounds
))
