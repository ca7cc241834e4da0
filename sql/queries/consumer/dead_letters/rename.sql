-- Gives a dead letter and its row in the inbox another event id. Returns no row if that event is already in the
-- inbox or has a dead letter.
-- $1 dead letter, $2 new name in the inbox, $3 the event id if that differs, $4 hash of the key
WITH letter AS MATERIALIZED (
  SELECT consumer, event_id, partition, "offset", record_at, scope FROM walpost.consumer_dead_letter WHERE id = $1
), claimed AS (
  INSERT INTO walpost.inbox (consumer, event_id, partition, "offset", record_at, scope, key_hash)
  SELECT l.consumer, $2, l.partition, l."offset", l.record_at, l.scope, $4 FROM letter l
  WHERE NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o WHERE o.consumer = l.consumer AND o.event_id = $2)
  ON CONFLICT DO NOTHING RETURNING 1
), unclaimed AS (
  DELETE FROM walpost.inbox i USING letter l, claimed WHERE i.consumer = l.consumer AND i.event_id = l.event_id
)
UPDATE walpost.consumer_dead_letter SET event_id = $2, shared_id = $3 FROM claimed WHERE id = $1 RETURNING id
