-- Gives the turn to another layout of shards. Two shards that start at once may both run this; the second changes nothing.
-- begins: where the predecessor stopped, if the successor continues it. It then also continues its coverage for clean-up.
SET TRANSACTION READ WRITE;
SET LOCAL synchronous_commit = local;
SET LOCAL lock_timeout = '5s';
WITH turned AS (
  UPDATE walpost.slot SET turn = {turn}, consistent_point = greatest(consistent_point, {begins}::pg_catalog.pg_lsn, '0/0')
  WHERE slot = ANY ({to}::text[]) AND turn IS DISTINCT FROM {turn}
  RETURNING slot
), predecessor AS (
  SELECT DISTINCT ON (outbox) * FROM walpost.covered WHERE slot = ANY ({from}::text[]) ORDER BY outbox, since_xid DESC
), covered AS (
  UPDATE walpost.covered c SET since_xid = p.since_xid, above = p.above, order_by = p.order_by
  FROM turned t, predecessor p
  WHERE {begins}::pg_catalog.pg_lsn IS NOT NULL AND c.slot = t.slot AND c.outbox = p.outbox AND p.since_xid < c.since_xid
)
INSERT INTO walpost.audit_log (verb, detail) SELECT 'hand-over', {detail}::jsonb WHERE EXISTS (SELECT FROM turned)
