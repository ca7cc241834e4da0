-- Stores the progress at the end of a pass.
--
-- {emptied_to}  the value of order_by above which the next pass begins; NULL keeps the stored one
-- {is_swept}    whether the pass has gone through all pages
-- {is_success}  whether the pass was complete, and nothing held it back
-- {outbox}      the table's name in schema walpost, such as 'public.outbox'
UPDATE walpost.cleanup SET low = coalesce({emptied_to}, low),
  swept_at = CASE WHEN {is_swept} THEN pg_catalog.now() ELSE swept_at END,
  succeeded_at = CASE WHEN {is_success} THEN pg_catalog.now() ELSE succeeded_at END
WHERE outbox = {outbox}
