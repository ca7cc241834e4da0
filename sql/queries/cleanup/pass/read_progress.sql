-- Reads where the next pass begins. A row may commit after higher ones were deleted, so once a day a pass sweeps the
-- whole table instead.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
SELECT low AS emptied_to, coalesce(swept_at < pg_catalog.now() - interval '1 day', true) AS is_sweep_due
FROM walpost.cleanup WHERE outbox = {outbox}
