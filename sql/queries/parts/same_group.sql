-- Dead letter d belongs to the group of slot $1. One that has outlived its slot's row has the group itself.
coalesce((SELECT s.group_name FROM walpost.slot s WHERE s.slot = d.slot), d.former_group, '') = coalesce(
  (SELECT s.group_name FROM walpost.slot s WHERE s.slot = $1),
  (SELECT l.former_group FROM walpost.dead_letter l WHERE l.slot = $1 AND l.former_group IS NOT NULL LIMIT 1), '')
