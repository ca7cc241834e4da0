-- Returns where each slot of the table stood `keep` ago, the one that is furthest behind first. A slot without an LSN
-- holds all rows back.
--
-- {table_name}  the outbox table, as a literal
-- {keep}        setting cleanup.keep, as an interval
SELECT slot, lsn::text AS lsn, extract(epoch FROM at)::float8 AS seconds FROM walpost.horizon({table_name}, {keep})
ORDER BY lsn NULLS FIRST
