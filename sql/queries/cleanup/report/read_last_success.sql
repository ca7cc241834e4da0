-- Returns when the last successful pass ended, in seconds since 1970.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
SELECT pg_catalog.floor(extract(epoch FROM succeeded_at))::int8 AS seconds FROM walpost.cleanup WHERE outbox = {outbox}
