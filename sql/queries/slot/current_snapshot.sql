-- Reads which transactions have finished. One whose commit waits for a synchronous standby has not.
SELECT pg_catalog.pg_current_snapshot()::text AS snapshot
