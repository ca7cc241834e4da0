-- Reads texts as an assignment to a column does, with its length and its domain, and returns each as the column prints it.
-- A cast would cut a long text instead. In braces: the type in which a text becomes a member, and the column's type.
-- $1 the texts
SELECT r.value::pg_catalog.text AS value
FROM pg_catalog.unnest($1) WITH ORDINALITY AS e (value, number),
  pg_catalog.json_to_record(pg_catalog.json_build_object('value', e.value::{member})) AS r (value {declared})
ORDER BY e.number
