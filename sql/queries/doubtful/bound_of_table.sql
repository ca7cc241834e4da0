-- Reads which rows of a table are from before the slot. No row: the table was empty, or an operator has had all its rows published.
-- A backfill of the unsent rows sets since_xid to 0 too, so only the request tells the two apart. Without it, nothing is known.
-- Command recover reads before it migrates the schema, so to_jsonb reads the columns that an older one lacks.
-- $1: the slot; $2: the table, with its schema
SELECT NULL::pg_catalog.oid AS partition, pg_catalog.to_jsonb(c) ->> 'order_by' AS order_by, c.above,
  coalesce(nullif(c.since_xid::text::bigint, 0), CASE WHEN b.reason = 'backfill' THEN b.open_below::text::bigint END, 0) AS since_xid
FROM (SELECT) one
  LEFT JOIN walpost.covered c ON c.slot = $1 AND c.outbox = $2
  LEFT JOIN walpost.backfill b ON b.slot = $1 AND b.outbox = $2 AND b.since_xid IS NULL AND b.since_time IS NULL
WHERE c.above IS DISTINCT FROM ''
  AND (c.since_xid = '0' AND (pg_catalog.to_jsonb(b) ->> 'is_chosen')::boolean
    AND pg_catalog.to_jsonb(b) -> 'doubts' ->> 'answer' IS DISTINCT FROM 'skip') IS NOT TRUE
