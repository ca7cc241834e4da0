-- Gives the dead letters their slot's group, because they outlive its row.
UPDATE walpost.dead_letter d SET former_group = nullif(s.group_name, '')
FROM walpost.slot s
WHERE s.slot = {slot} AND d.slot = s.slot AND coalesce(d.former_group, '') <> s.group_name
