-- Records a gap because a partition ends before its position. Returns no row if a gap was accepted meanwhile.
-- $1 consumer, $2 partition, $3 gaps_accepted when the position was read
UPDATE walpost.consumer_position SET has_gap = true
WHERE consumer = $1 AND partition = $2 AND gaps_accepted = $3 RETURNING 1
