-- For --accept-gap: lets the consumer go on after its queue was deleted, and writes the audit log.
-- $1 consumer, $2 text for the log
WITH accepted AS (
  UPDATE walpost.consumer_position SET has_gap = false, gaps_accepted = gaps_accepted + 1
  WHERE consumer = $1 AND has_gap RETURNING 1)
INSERT INTO walpost.audit_log (verb, detail)
SELECT 'accept-gap', pg_catalog.jsonb_build_object('consumer', $1, 'gap', $2) FROM accepted
