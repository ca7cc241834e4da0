-- Creates the table's row in walpost.cleanup, whose succeeded_at begins as the present time.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
INSERT INTO walpost.cleanup (outbox) VALUES ({outbox}) ON CONFLICT DO NOTHING
