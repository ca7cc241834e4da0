-- The condition that no group is known to lack a row. One group's entry says nothing of another that began later, or has accepted
-- a gap. It fills hole {is_in_all_groups}.
--
-- {writer}  the row's xmin, with all 64 bits
({writer} < (SELECT CASE WHEN {has_groups} THEN (SELECT since_xid::text::bigint FROM walpost.coverage({oid})) END)) IS NOT TRUE
