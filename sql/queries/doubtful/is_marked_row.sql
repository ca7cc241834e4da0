-- The condition that a row was last written when walpost marked it as sent. A record that a dump has restored has another xmin.
-- {writer}  the row's xmin, with all 64 bits
EXISTS (
  SELECT FROM (SELECT m.xid FROM walpost.marked_by m WHERE m.xmin::text::bigint = m.xid & 4294967295) marker
  WHERE marker.xid = {writer})
