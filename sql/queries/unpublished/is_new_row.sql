-- A condition for the rows that may have been inserted by a transaction or a later one. It does not read their xmin.
-- {horizon}   selects a horizon from before that transaction
-- {oid}       the table
-- {column}    the name of its column order_by, as a literal
-- {number}    a row's order_by if that is a whole number, and otherwise NULL
-- {time}      a row's time, or NULL. Without a time zone, the latest one that it can mean
-- {sequence}  the OID of the sequence of column a
coalesce(
  {number} > (
    SELECT recorded.number
    FROM ({horizon}) h, pg_catalog.pg_attribute a JOIN pg_catalog.pg_sequence q ON q.seqrelid = {sequence},
      LATERAL (SELECT (h.numbers ->> q.seqrelid::text)::bigint) recorded (number)
    WHERE a.attrelid = {oid} AND a.attname = {column}
      -- With a cache, or after a restart of the sequence, a new row can have a lower number.
      AND q.seqrelid::bigint <> ALL (h.uneven_sequences)
      AND CASE WHEN pg_catalog.has_sequence_privilege(q.seqrelid, 'SELECT, USAGE')
        THEN pg_catalog.pg_sequence_last_value(q.seqrelid) >= recorded.number END),
  {time} >= (SELECT h.at FROM ({horizon}) h),
  false)
