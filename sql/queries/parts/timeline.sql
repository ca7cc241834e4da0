-- The server's timeline. postgres/slot/timeline.rs explains the two sources.
greatest((pg_catalog.pg_control_recovery()).min_recovery_end_timeline, (pg_catalog.pg_control_checkpoint()).timeline_id)
