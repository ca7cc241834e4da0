-- Reads each partition of some consumers: its fencing token, up to what time its inbox was cleaned up, and whether the
-- time of a dead letter has come. Column number is the index in $1, from 1.
-- $1 consumers
WITH RECURSIVE p AS (
  SELECT c.number, c.consumer, 2147483647 AS partition, NULL::bigint AS token, NULL::timestamptz AS forgotten
  FROM pg_catalog.unnest($1) WITH ORDINALITY AS c (consumer, number)
  UNION ALL
  -- A plain scan reads all row versions that an old snapshot keeps. A backward probe usually meets the newest early.
  SELECT p.number, p.consumer, previous.* FROM p, LATERAL (
    SELECT o.partition, o.token, o.forgotten FROM walpost.consumer_position o
    WHERE o.consumer = p.consumer AND o.partition < p.partition ORDER BY o.partition DESC LIMIT 1) AS previous
)
SELECT p.number, p.partition, p.token, (extract(epoch FROM p.forgotten) * 1000)::bigint AS forgotten,
  \include parts/may_have_due.sql
FROM p WHERE p.token IS NOT NULL
