-- Returns a row if the schema has table marked_by.
SELECT WHERE pg_catalog.to_regclass('walpost.marked_by') IS NOT NULL
