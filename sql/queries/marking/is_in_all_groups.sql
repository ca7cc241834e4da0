-- Whether a row may be marked as far as other groups are concerned. It fills hole {is_in_all_groups}.
-- With one group it is true. With several it is true unless the row is known to precede the latest group's beginning, because one group's
-- entry says nothing of another that began later, or has accepted a gap.
--
-- {writer}  the row's xmin, with all 64 bits
({writer} < (SELECT CASE WHEN {has_groups} THEN (SELECT since_xid::text::bigint FROM walpost.coverage({oid})) END)) IS NOT TRUE
