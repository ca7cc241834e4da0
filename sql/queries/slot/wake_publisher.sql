-- Makes the running publisher check the slot at once, by the notification of a take-over.
SELECT pg_catalog.pg_notify('walpost.slot', slot || ' ' || epoch + 1) FROM walpost.slot WHERE slot = {slot}
