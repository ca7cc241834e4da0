-- Joins coverage c with its backfill b, if that one may publish only the unsent rows.
ON (b.slot, b.outbox) = (c.slot, c.outbox) AND c.since_xid = '0' AND b.reason = 'backfill' AND NOT (pg_catalog.to_jsonb(b) ->> 'is_chosen')::boolean
