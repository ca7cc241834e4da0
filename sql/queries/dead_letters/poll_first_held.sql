-- Names the held dead letters that are the first open ones of their keys, and so can be released.
-- $1 slot, $2 the only table that counts or NULL, $3 the tables whose keys do not hold those of other tables
SELECT d.id, d.outbox, d.topic, d.key, false AS is_resend, d.life, d.position_lsn::text, d.position_ordinal
FROM (
  SELECT DISTINCT topic, key, CASE WHEN outbox = ANY ($3) THEN outbox END AS alone
  FROM walpost.dead_letter
  WHERE slot = $1 AND status = 'held' /* allows Release */ AND key IS NOT NULL AND position_lsn IS NOT NULL AND ($2 IS NULL OR outbox = $2)
) k, LATERAL (
  SELECT * FROM walpost.dead_letter o
  WHERE o.slot = $1 AND pg_catalog.sha256(o.key) = pg_catalog.sha256(k.key) AND o.key = k.key AND o.topic = k.topic
    AND ($2 IS NULL OR o.outbox = $2) AND (o.outbox = k.alone OR k.alone IS NULL AND o.outbox <> ALL ($3))
    AND o.status IN ('pending', 'replaying', 'held', 'dead') /* open */ AND o.position_lsn IS NOT NULL
  ORDER BY o.life, o.position_lsn, o.position_ordinal LIMIT 1
) d
WHERE d.status = 'held' /* allows Release */ AND
  \include parts/awaited.sql
  IS NULL
