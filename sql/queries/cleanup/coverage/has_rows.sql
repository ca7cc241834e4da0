-- Returns a row if the outbox table has one that meets a condition.
--
-- {table}  the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {rows}   the condition
SELECT FROM {table} WHERE {rows} LIMIT 1
