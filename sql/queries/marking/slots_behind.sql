-- Returns the slots of the table that have not passed an LSN. A slot without a recorded position is lost, or has a backfill to finish.
--
-- {lsn}  that LSN
SELECT h.slot FROM walpost.horizon({oid}) AS h
WHERE h.lsn IS NULL
  -- The recorded position can be a minute old. The live one counts only while a publisher holds the slot, because another program
  -- could have advanced it.
  OR (h.lsn < {lsn} AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_replication_slots r JOIN pg_catalog.pg_stat_activity a ON a.pid = r.active_pid
    WHERE r.slot_name = h.slot AND a.application_name = ('walpost:' || h.slot)::name::text AND r.confirmed_flush_lsn >= {lsn}))
ORDER BY 1
