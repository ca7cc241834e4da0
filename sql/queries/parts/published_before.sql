-- A time before the oldest transaction that slot s may not have published, or NULL. `restored` has the horizons from a dump.
-- A restore renumbers all transactions, so `recover` can only suggest such a time to the operator, for its flag --since.
--
-- An example. Each horizon has the oldest open transaction, xid, and the transaction that wrote it.
--   at     xid  written_by
--   09:00  100  110
--   09:01  115  120         transaction 115 is open
--   09:02  115  130         it is still open, and this is the last horizon that the slot had passed
-- Transaction 115 may be unpublished, so 09:02 is too late. It got its number after transaction 110, so the result is 09:00.
coalesce(s.published_before, (
  SELECT coalesce(
    -- The time of the last horizon that was written before the oldest open transaction got its number.
    (SELECT pg_catalog.max(earlier.at) FROM restored earlier
      WHERE earlier.written_by < last_passed.xid AND last_passed.lsn > s.consistent_point),
    -- No transaction is open at a slot's first horizon, so its own time will do.
    last_passed.at)
  -- The last horizon that the slot had passed. It does not count if an unfinished backfill has yet to publish older rows.
  FROM restored last_passed
  WHERE last_passed.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND NOT EXISTS (
    SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again) AND b.since_xid < last_passed.xid)
  ORDER BY last_passed.lsn DESC LIMIT 1))
