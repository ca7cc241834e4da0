-- Records for each slot without a record that it covers only the rows of later transactions. All present rows then stay.
--
-- {outbox}  the table's name in schema walpost, such as 'public.outbox'
-- {oid}     the outbox table's OID
INSERT INTO walpost.covered (slot, outbox, since_xid)
SELECT slot, {outbox}, pg_catalog.pg_current_xact_id() FROM walpost.horizon({oid}) ON CONFLICT DO NOTHING
