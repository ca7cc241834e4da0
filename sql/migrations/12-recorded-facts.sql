-- Version 12 of schema walpost: its version.
-- It alters no column of walpost.slot. That would wait for each open transaction that has emitted an event, and stall all others.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 12';
