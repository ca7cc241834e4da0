-- Version 9 of schema walpost: its version.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 9';
