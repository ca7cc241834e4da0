-- Reads the transaction from which on the slot has published the rows of a table.
-- $1: the table, with its schema; $3: the slot
SELECT since_xid::text::bigint AS since_xid FROM walpost.covered WHERE outbox = $1 AND slot = $3
