-- The condition that a transaction which is visible now had committed at a cutoff.
--
-- A snapshot lists no subtransactions. But their numbers are higher than their parent's, so it is enough to leave out all from the
-- first one on that was open at the cutoff and has ended since. One that is still open has no visible row, and holds nothing back.
--
-- {writer}    the transaction, with all 64 bits
-- {snapshot}  the cutoff's snapshot
{writer} < (
  SELECT least(pg_catalog.pg_snapshot_xmax({snapshot})::text::bigint, min(was_open::text::bigint))
  FROM pg_catalog.pg_snapshot_xip({snapshot}) AS was_open
  WHERE pg_catalog.pg_visible_in_snapshot(was_open, pg_catalog.pg_current_snapshot()))
