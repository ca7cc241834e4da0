-- The probe of a table with versions. One statement costs the server less than two.
-- $1 consumer, $2 schema, $3 name
SELECT * FROM (
  \include consumer/table/probe.sql
) AS probe, (
  \include consumer/table/state.sql
) AS state
