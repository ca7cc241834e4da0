-- Returns the highest order_by that the outbox table still has up to a bound, or NULL.
--
-- {order_by}  the column that orders the rows, such as seq
-- {table}     the outbox table, such as ONLY public.outbox; a partitioned one has no ONLY
-- {above}     the bound
SELECT (SELECT {order_by} FROM {table} WHERE {order_by} <= {above} ORDER BY 1 DESC LIMIT 1)::text AS highest
