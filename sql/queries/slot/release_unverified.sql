-- Only lowers the reserve, on a server that may not be that of the stream. Unlike progress, an upper bound of what was confirmed
-- holds there too. After a promotion another publisher may have the same epoch, but not the same timeline.
UPDATE walpost.slot s SET reserved_lsn = {confirmed}
FROM walpost.timeline t
WHERE s.slot = {slot} AND s.epoch = {epoch} AND t.slot = s.slot AND t.timeline = {timeline} AND s.reserved_lsn > {confirmed}
