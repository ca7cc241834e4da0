-- Returns whether the stream may have the row of an event that was ignored in another slot of the group.
-- $1 slot, $2 where the stream begins
SELECT EXISTS (
  SELECT FROM walpost.dead_letter d
  WHERE slot <> $1 AND position_lsn >= $2::pg_catalog.pg_lsn AND status = 'ignored' AND
    -- shared: same group
    -- Dead letter d belongs to the group of slot $1. One that has outlived its slot's row has the group itself.
    coalesce((SELECT s.group_name FROM walpost.slot s WHERE s.slot = d.slot), d.former_group, '') = coalesce(
      (SELECT s.group_name FROM walpost.slot s WHERE s.slot = $1),
      (SELECT l.former_group FROM walpost.dead_letter l WHERE l.slot = $1 AND l.former_group IS NOT NULL LIMIT 1), '')
    -- end
) AS has_any
