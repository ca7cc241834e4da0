-- Marks the slot as half made. The generation rises, because positions of the earlier slot may come again. The epoch rises, so that
-- a publisher which reconnects compares the new slot with nothing of the old one.
INSERT INTO walpost.slot AS s (slot, state, group_name, life, epoch)
VALUES (
  :'slot', 'creating', :'group',
  -- shared: first generation and epoch
  -- Dead letters outlive their slot's row, and come before all that a new slot brings. That includes those of other slots, which
  -- an operator may hand over.
  (SELECT coalesce(pg_catalog.max(life), 0) + 1 FROM walpost.dead_letter),
  -- The clock is above the epochs of an earlier row of this name, whose publisher may still run.
  (extract(epoch FROM pg_catalog.clock_timestamp()) * 1000)::bigint
  -- end
)
ON CONFLICT (slot) DO UPDATE SET
  state = 'creating', life = greatest(s.life + 1, excluded.life), epoch = s.epoch + 1,
  confirmed_lsn = NULL, committed_at = NULL, updated_at = pg_catalog.now()
