-- Records the publication and the tables as they are now, and withdraws the backfills of other tables.
WITH withdrawn AS (
  DELETE FROM walpost.backfill WHERE slot = {slot} AND outbox <> ALL ({tables}::text[])
)
UPDATE walpost.slot SET publication = {fingerprint}, publication_name = {publication_name}, outboxes = {outboxes}, updated_at = pg_catalog.now()
WHERE slot = {slot}
