-- Records the turn of a layout of shards for those of its slots that have none yet.
UPDATE walpost.slot SET turn = {turn} WHERE slot = ANY ({slots}::text[]) AND turn IS NULL
