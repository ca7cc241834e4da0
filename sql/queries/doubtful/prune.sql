-- Deletes the records that no gap can need. A gap begins at a horizon that the slot has passed, and marking stands still during one.
-- A call is kept for a month longer, because a backfill that begins at a backdated row also reads rows from before its gap.
DELETE FROM walpost.quiet_call WHERE xid < least(
  coalesce((SELECT pg_catalog.max(m.xid::text::bigint) FROM walpost.mark m
    WHERE m.at < pg_catalog.now() - interval '30 days'
      AND m.lsn <= (SELECT pg_catalog.min(coalesce(s.confirmed_lsn, s.consistent_point)) FROM walpost.slot s)), 0),
  (SELECT pg_catalog.min(b.since_xid::text::bigint) FROM walpost.backfill b WHERE b.read_to IS NULL));
DELETE FROM walpost.marked_by WHERE at < (SELECT pg_catalog.max(at) FROM walpost.marked_by) - interval '1 day'
