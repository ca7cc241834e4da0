-- What `walpost consume` keeps in the database of a consumer.

CREATE TYPE walpost.event AS (
  id text,
  type text,
  key text,
  occurred_at timestamptz,
  -- Name to text; bytes that are not UTF-8 as {"base64": text}.
  headers jsonb,
  -- NULL only for a tombstone.
  payload jsonb,
  partition integer,
  "offset" bigint
);
COMMENT ON TYPE walpost.event IS 'what walpost consume passes to the function of a handler';

CREATE TABLE walpost.consumer_position (
  consumer text NOT NULL,
  partition integer NOT NULL,
  topic text NOT NULL,
  -- A topic that is recreated has another id; NULL: not known.
  topic_id text,
  -- Every event before it is applied or a dead letter. The offset in Kafka is a copy for tools.
  next_offset bigint NOT NULL,
  -- Random; each transaction of the partition's owner needs the one that its last transaction left, and leaves a new one.
  token bigint NOT NULL,
  -- The inbox may have forgotten events that occurred up to then.
  forgotten timestamptz,
  -- When the partition was added, or its topic recreated; NULL: it was there at the first start. Keys have moved between all partitions.
  added_at timestamptz,
  -- Kafka did not have the next offset. It stays set until --accept-gap, because a truncated log grows back with other records.
  has_gap boolean NOT NULL DEFAULT false,
  -- Incremented by --accept-gap. What Kafka refused to an owner from before is not a new gap.
  gaps_accepted integer NOT NULL DEFAULT 0,
  updated_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  PRIMARY KEY (consumer, partition)
);
COMMENT ON TABLE walpost.consumer_position IS 'how far walpost consume is with each partition of a topic';

CREATE TABLE walpost.inbox (
  consumer text NOT NULL,
  event_id text NOT NULL,
  partition integer NOT NULL,
  "offset" bigint NOT NULL,
  -- When the event occurred.
  record_at timestamptz NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX inbox_old ON walpost.inbox (consumer, partition, processed_at);
COMMENT ON TABLE walpost.inbox IS 'events that walpost consume has applied or made dead letters of; a repeated one is passed over';

CREATE TABLE walpost.consumer_dead_letter (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  consumer text NOT NULL,
  event_id text NOT NULL,
  event_type text,
  partition integer NOT NULL,
  "offset" bigint NOT NULL,
  key bytea,
  -- [name, text | null | {"base64": text}] each, in the record's order.
  headers jsonb NOT NULL,
  value bytea,
  record_at timestamptz NOT NULL,
  status text NOT NULL CHECK (status IN ('pending', 'replaying', 'held', 'dead', 'resolved', 'ignored')),
  error_class text,
  error_code text,
  error_text text,
  -- Failed attempts to apply this dead letter.
  attempts integer NOT NULL DEFAULT 0,
  first_failed_at timestamptz,
  last_failed_at timestamptz,
  -- Time of the next automatic retry of a pending dead letter; NULL: it waits for an operator.
  next_retry_at timestamptz,
  -- Since when it is replaying.
  replaying_since timestamptz,
  -- The dead letter that a held one waits for.
  held_behind bigint,
  acted_by text,
  acted_at timestamptz,
  UNIQUE (consumer, event_id)
);
COMMENT ON TABLE walpost.consumer_dead_letter IS 'events that could not be applied yet; walpost.consumer_replay(id) and walpost.consumer_ignore(id, reason) act on them';

-- The dead letters of a key in their order. A key may be longer than an index entry.
CREATE INDEX consumer_dead_letter_key ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX consumer_dead_letter_open ON walpost.consumer_dead_letter (consumer, partition, id)
  WHERE status IN ('pending', 'replaying');

-- After a dead letter is closed: the next one of its key no longer waits.
CREATE FUNCTION walpost.consumer_release(letter_id bigint) RETURNS void
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
  UPDATE walpost.consumer_dead_letter n SET status = 'replaying', replaying_since = clock_timestamp(), held_behind = NULL
  WHERE n.status = 'held' AND n.id = (
    SELECT o.id FROM walpost.consumer_dead_letter l JOIN walpost.consumer_dead_letter o
      ON o.consumer = l.consumer AND sha256(o.key) = sha256(l.key) AND o.key = l.key AND o.status IN ('pending', 'replaying', 'held', 'dead')
    WHERE l.id = letter_id ORDER BY o.id LIMIT 1)
$$;

CREATE FUNCTION walpost.consumer_act(letter_id bigint, verb text, allowed text[], becomes text, detail jsonb) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.consumer_dead_letter%ROWTYPE;
BEGIN
  -- As the partition's owner does: an event that it is about to hold behind this dead letter is there when the key is released.
  PERFORM FROM walpost.consumer_position p JOIN walpost.consumer_dead_letter d ON d.consumer = p.consumer AND d.partition = p.partition
  WHERE d.id = letter_id FOR UPDATE OF p;
  SELECT * INTO l FROM walpost.consumer_dead_letter d WHERE d.id = letter_id FOR UPDATE;
  IF NOT FOUND THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('there is no dead letter %s', coalesce(letter_id::text, 'NULL'));
  END IF;
  IF l.status <> ALL (allowed) THEN
    PERFORM walpost.refuse(l.id, l.status, l.held_behind, l.acted_by, l.acted_at, CASE verb WHEN 'replay' THEN 'replayed' ELSE 'ignored' END);
  END IF;
  UPDATE walpost.consumer_dead_letter d SET status = becomes, replaying_since = clock_timestamp(), next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = letter_id;
  IF becomes = 'ignored' THEN
    PERFORM walpost.consumer_release(letter_id);
  END IF;
  INSERT INTO walpost.audit_log (who, verb, dead_letter_id, event_id, detail)
  VALUES (session_user, verb, l.id, l.event_id, detail || jsonb_build_object('consumer', l.consumer));
  RETURN becomes;
END $$;

CREATE FUNCTION walpost.consumer_replay(id bigint) RETURNS text
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT walpost.consumer_act(id, 'replay', ARRAY['pending', 'dead'], 'replaying', '{}')
$$;
COMMENT ON FUNCTION walpost.consumer_replay(bigint) IS 'applies a consumer''s dead letter with status pending or dead again; returns its new status';

-- Also accepts a dead letter that has been replaying for a minute: no consumer runs, or its handler gives no answer.
CREATE FUNCTION walpost.consumer_ignore(id bigint, reason text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  allowed text[] := ARRAY['pending', 'held', 'dead'];
BEGIN
  IF coalesce(btrim(reason), '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('cannot ignore dead letter %s without a reason', id);
  END IF;
  IF EXISTS (SELECT FROM walpost.consumer_dead_letter d WHERE d.id = consumer_ignore.id AND d.replaying_since < clock_timestamp() - interval '1 minute') THEN
    allowed := allowed || 'replaying'::text;
  END IF;
  RETURN walpost.consumer_act(id, 'ignore', allowed, 'ignored', jsonb_build_object('reason', reason));
END $$;
COMMENT ON FUNCTION walpost.consumer_ignore(bigint, text) IS 'ignores an open dead letter of a consumer, for a reason; returns its new status';

REVOKE ALL ON walpost.consumer_position, walpost.inbox, walpost.consumer_dead_letter FROM PUBLIC;
REVOKE ALL ON FUNCTION walpost.consumer_release, walpost.consumer_act, walpost.consumer_replay, walpost.consumer_ignore FROM PUBLIC;
