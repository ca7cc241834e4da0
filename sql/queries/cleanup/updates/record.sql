-- Records that the table was updated, because a crash or a failover resets the statistics. Returns a row if it was.
--
-- {outbox}            the table's name in schema walpost, such as 'public.outbox'
-- {is_table_updated}  the result of is_table_updated.sql
UPDATE walpost.cleanup SET has_updates = true WHERE outbox = {outbox} AND {is_table_updated} RETURNING has_updates
