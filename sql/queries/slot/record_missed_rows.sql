-- Records that the stream lacks rows after a position. That replaces the publication's fingerprint, so no check passes until
-- `recover` has run.
UPDATE walpost.slot SET publication = pg_catalog.jsonb_build_object({key}::text, {after}::text), updated_at = pg_catalog.now()
WHERE slot = {slot}
