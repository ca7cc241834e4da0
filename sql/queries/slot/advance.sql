-- Advances the replication slot while no process reads it. The lock is that of a take-over, so the slot does not move under a new
-- publisher.
SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('walpost.slot'), pg_catalog.hashtext({slot}));
SELECT pg_catalog.pg_replication_slot_advance(r.slot_name, {to})
FROM pg_catalog.pg_replication_slots r JOIN walpost.slot s ON s.slot = r.slot_name AND s.epoch = {epoch}
WHERE r.slot_name = {slot} AND NOT r.active AND r.confirmed_flush_lsn < {to}
