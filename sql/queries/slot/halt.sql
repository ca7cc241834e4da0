-- Records that the publisher stands still until an operator lifts that. The first reason stays.
UPDATE walpost.slot SET halted = pg_catalog.jsonb_build_object('at', pg_catalog.clock_timestamp(), 'reason', {reason}::text)
WHERE slot = {slot} AND epoch = {epoch} AND halted IS NULL
