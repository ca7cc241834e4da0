-- Returns a row for each index that begins with a column and has all rows.
-- $1 table, $2 the column, as SQL
SELECT FROM pg_catalog.pg_index
WHERE indrelid = $1::pg_catalog.regclass AND indisvalid AND indpred IS NULL
  AND pg_catalog.btrim(pg_catalog.pg_get_indexdef(indexrelid, 1, true), '"') = pg_catalog.btrim($2, '"')
