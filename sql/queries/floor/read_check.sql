-- Reads the later check of a table.
-- $1 slot, $2 table
SELECT later_check FROM walpost.backfill WHERE slot = $1 AND outbox = $2 AND later_check IS NOT NULL
