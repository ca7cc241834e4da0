-- Records where the slot stands, from which clean-up knows how long rows have been published. That happens once a minute, and at
-- the end of a stream if the slot has moved.
INSERT INTO walpost.passed (slot, life, at, lsn)
SELECT slot, life, pg_catalog.now(), confirmed_lsn FROM walpost.slot s
WHERE slot = {slot} AND epoch = {epoch} AND confirmed_lsn IS NOT NULL
  AND NOT EXISTS (
    SELECT FROM walpost.passed p
    WHERE p.slot = s.slot AND p.life = s.life AND p.at > pg_catalog.now() - interval '1 minute' AND p.at <= pg_catalog.now()
      AND (NOT {is_end}::boolean OR p.lsn = s.confirmed_lsn))
ON CONFLICT DO NOTHING
