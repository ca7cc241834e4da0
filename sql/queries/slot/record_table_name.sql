-- Records the new name of one of the slot's tables.
UPDATE walpost.slot SET outboxes = outboxes || pg_catalog.jsonb_build_object({oid}::text, {name}::text) WHERE slot = {slot}
