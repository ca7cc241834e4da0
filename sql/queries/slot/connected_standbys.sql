-- Reads the names by which synchronous_standby_names can match the connected replication clients. Every role sees them.
SELECT ARRAY(SELECT application_name FROM pg_catalog.pg_stat_replication WHERE application_name IS NOT NULL) AS names
