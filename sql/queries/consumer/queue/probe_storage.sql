-- Tests whether the database can store a message, by writing its rows and rolling back. The negative id spares
-- the sequence.
-- The consumer's name, as a literal, replaces the word in braces.
BEGIN;
INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at)
VALUES ({consumer}, pg_catalog.gen_random_uuid(), 0, 0, pg_catalog.now());
INSERT INTO walpost.consumer_dead_letter (id, consumer, event_id, partition, "offset", headers, record_at, status)
OVERRIDING SYSTEM VALUE
VALUES (-pg_catalog.pg_backend_pid(), {consumer}, pg_catalog.gen_random_uuid(), 0, 0, '[]', pg_catalog.now(),
  'resolved');
ROLLBACK
