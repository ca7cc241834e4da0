-- Records what becomes of the doubtful rows of some backfills. A request keeps an answer that it has.
-- The rows that an operator wants to send may lie below the floor.
-- answer: a JSON string
UPDATE walpost.backfill SET floor = NULL, search = NULL, doubts = doubts || pg_catalog.jsonb_build_object('answer', {answer}::jsonb)
WHERE slot = {slot} AND outbox = ANY ({tables}::text[]) AND doubts ->> 'answer' IS NULL
