-- Returns whether the stream may have the row of an event that was ignored in another slot of the group.
-- $1 slot, $2 where the stream begins
SELECT EXISTS (
  SELECT FROM walpost.dead_letter d
  WHERE slot <> $1 AND position_lsn >= $2::pg_catalog.pg_lsn AND status = 'ignored' AND
    \include parts/same_group.sql
) AS has_any
