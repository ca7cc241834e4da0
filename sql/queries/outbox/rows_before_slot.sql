-- Reads which rows of a table may be older than the slot: those of transactions below since_xid, and those up to a value of order_by.
-- No row: the table was empty.
--
-- A former relay's rows stay older than the slot even where clean-up counts the whole table as covered. That is so after
-- cleanup --before-slot, and if init has requested a backfill of only the unsent rows (has_unsent_rows).
-- Command find does not check the schema's version, so to_jsonb reads the columns that an older one lacks.
-- $1: the slot; $2: the table, with its schema; $3: walpost marks its rows
SELECT coalesce(b.open_below, c.since_xid)::text::bigint AS since_xid, c.above, pg_catalog.to_jsonb(c) ->> 'order_by' AS order_by,
  b.slot IS NOT NULL AS has_unsent_rows
FROM walpost.covered c LEFT JOIN walpost.backfill b
  \include parts/backfill_of_unsent_rows.sql
  -- The requests of old releases have is_chosen = false for all rows too.
  AND $3
WHERE c.slot = $1 AND c.outbox = $2 AND c.above IS DISTINCT FROM ''
