-- Returns the proof by which `walpost cleanup --before-slot` counts its rows. The keys of the dead letters are the same for all
-- partitions, so it returns them once. Without published_xid, no row may be deleted.
--
-- {oid}            the outbox table's OID
-- {keep}           setting cleanup.keep, as an interval
-- {order_by_name}  the name of the column that orders the rows, such as 'seq'
SELECT pg_catalog.jsonb_agg(pg_catalog.to_jsonb(p) - 'letter_keys')::text AS partitions,
  min(p.letter_keys::text) AS letter_keys, min(p.published_xid) AS published_xid
FROM walpost.proof({oid}, {keep}, {order_by_name}) AS p
