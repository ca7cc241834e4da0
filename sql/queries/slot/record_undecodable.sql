-- Records that the server has failed to decode the slot, unless that has passed the WAL from before the last promotion.
UPDATE walpost.timeline t SET undecodable_after = r.confirmed_flush_lsn
FROM pg_catalog.pg_replication_slots r
WHERE t.slot = {slot} AND r.slot_name = t.slot AND r.confirmed_flush_lsn < t.stale_until
