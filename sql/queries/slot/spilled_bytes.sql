-- Reads what the server has written to disk for a slot's large transactions.
-- $1 slot
SELECT pg_catalog.to_json(spill_bytes) AS value FROM pg_catalog.pg_stat_replication_slots WHERE slot_name = $1
