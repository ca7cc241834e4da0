-- A time before the oldest transaction that slot s may not have published, or NULL. `restored` has the horizons from a dump.
-- A restore renumbers all transactions, so `recover` can only suggest such a time to the operator, for its flag --since.
coalesce(s.published_before, (
  SELECT coalesce(
    -- Transaction passed.xid was open at that horizon, and may be much older. But it first wrote after each transaction with a lower
    -- number, so the time of a horizon that such a one has written is early enough.
    (SELECT pg_catalog.max(earlier.at) FROM restored earlier WHERE earlier.written_by < passed.xid AND passed.lsn > s.consistent_point),
    -- No transaction is open at a slot's first horizon, so its own time will do.
    passed.at)
  -- The newest horizon that the slot had passed. It does not count if an unfinished backfill has yet to publish older rows.
  FROM restored passed
  WHERE passed.lsn <= greatest(s.confirmed_lsn, s.consistent_point) AND NOT EXISTS (
    SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again) AND b.since_xid < passed.xid)
  ORDER BY passed.lsn DESC LIMIT 1))
