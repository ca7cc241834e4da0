-- Removes events from the inbox that this transaction has inserted, or whose partitions it has locked. No other one can
-- move those rows.
-- $1 consumer, $2 their names
DELETE FROM walpost.inbox WHERE ctid = ANY (ARRAY(
  -- inbox/find.sql explains how this form keeps the plan on the primary key.
  SELECT found.ctid FROM pg_catalog.unnest($2) AS wanted, LATERAL (
    SELECT ctid FROM walpost.inbox WHERE consumer = (SELECT $1) AND event_id BETWEEN wanted AND wanted
    ORDER BY event_id LIMIT 1) AS found))
