-- Returns a row if any slot's coverage of the table is recorded.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
SELECT FROM walpost.covered WHERE outbox = {outbox}
