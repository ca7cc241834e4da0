-- Records what becomes of the doubtful rows of some backfills. A request keeps an answer that it has.
-- answer: a JSON string
UPDATE walpost.backfill SET doubts = doubts || pg_catalog.jsonb_build_object('answer', :'answer'::jsonb)
WHERE slot = :'slot' AND outbox = ANY (:'tables'::text[]) AND doubts ->> 'answer' IS NULL
