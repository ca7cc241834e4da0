-- The generation and the epoch of a new row of walpost.slot.
-- Dead letters outlive their slot's row, and come before all that a new slot brings. That includes those of other slots, which
-- an operator may hand over.
(SELECT coalesce(pg_catalog.max(life), 0) + 1 FROM walpost.dead_letter),
-- The clock is above the epochs of an earlier row of this name, whose publisher may still run.
(extract(epoch FROM pg_catalog.clock_timestamp()) * 1000)::bigint
