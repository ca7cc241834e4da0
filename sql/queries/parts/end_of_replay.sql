-- The end of the WAL that the server has replayed.
-- NULL after a clean start. Aurora refuses the function.
CASE WHEN pg_catalog.to_regproc('aurora_version') IS NULL THEN pg_catalog.pg_last_wal_replay_lsn() END
