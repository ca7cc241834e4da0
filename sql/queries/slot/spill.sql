-- Reads what the server has spilled to disk for a slot, and the memory that a new walsender of this role gets.
-- $1 slot
SELECT
  s.spill_txns AS transactions,
  s.spill_count AS writes,
  s.spill_bytes AS bytes,
  m.setting::bigint * 1024 AS memory,
  m.source AS memory_source,
  session_user::text AS role,
  pg_catalog.current_database()::text AS database
FROM pg_catalog.pg_stat_replication_slots s, pg_catalog.pg_settings m
WHERE s.slot_name = $1 AND m.name = 'logical_decoding_work_mem'
