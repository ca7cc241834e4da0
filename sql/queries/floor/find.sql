-- Finds the highest number of a sequence up to which each row had committed at the horizon of a gap. It returns no row if none is known.
-- $1 and $2 the LSN and the transaction of that horizon, $3 the sequence, $4 how far the sequence may have gone back since
-- {is_valid}  whether horizon m is of this cluster
WITH later AS (
  -- The horizon of a clean stop has no takers.
  SELECT m.lsn, m.takers FROM walpost.mark m WHERE m.lsn <= $1::pg_catalog.pg_lsn AND m.takers IS NOT NULL AND {is_valid}
  ORDER BY m.lsn DESC LIMIT 1
), earlier AS (
  SELECT m.lsn, (m.numbers ->> $3::text)::bigint AS number FROM walpost.mark m, later
  WHERE m.lsn <= later.lsn AND m.written_by < $2::pg_catalog.xid8 AND {is_valid}
    AND NOT m.takers && later.takers
    -- A prepared transaction can be any earlier taker, because a restart renames it.
    AND (pg_catalog.cardinality(m.takers) = 0 OR 'prepared' <> ALL (later.takers))
  ORDER BY m.lsn DESC LIMIT 1
)
SELECT number FROM earlier
WHERE NOT EXISTS (
  SELECT FROM walpost.mark m
  WHERE m.lsn >= earlier.lsn
    AND ((m.numbers ->> $3::text)::numeric >= earlier.number::numeric - $4 AND $3::bigint <> ALL (m.uneven_sequences)) IS NOT TRUE)
