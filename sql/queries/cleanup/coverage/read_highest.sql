-- Returns the highest order_by of some rows of the outbox table.
--
-- {order_by}  the column that orders the rows, such as seq
-- {table}     the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {rows}      the condition for those rows
-- {fence}     OFFSET 0 if the condition tests a former order_by, so that the planner uses that column's index; otherwise empty
SELECT pg_catalog.max(n)::text AS highest FROM (SELECT {order_by} FROM {table} WHERE {rows} {fence}) AS r (n)
