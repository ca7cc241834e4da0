-- Records a gap because Kafka does not have an offset. A process that was paused may report an offset that is long
-- passed, or a gap that was accepted since. The fencing token is not compared: the report also counts after a
-- rebalance, as it may be the only sign of a truncated log.
-- $1 consumer, $2 partition, $3 offset, $4 gaps_accepted at the take-over
UPDATE walpost.consumer_position SET has_gap = true
WHERE consumer = $1 AND partition = $2 AND next_offset <= $3 AND gaps_accepted = $4
