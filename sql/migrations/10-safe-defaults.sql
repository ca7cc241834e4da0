-- Version 10 of schema walpost: its version.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 10';
-- Version 10 of schema walpost: walpost.emit fails if its event is sure to be dropped.

ALTER TABLE walpost.slot ADD init_takes_messages boolean;
COMMENT ON COLUMN walpost.slot.init_takes_messages IS 'whether walpost init had messages = true for the new slot; counts until a publisher sets takes_messages';

-- Writes one line of JSON, then the payload's bytes. Values have the format in which the publisher receives those of a row.
CREATE OR REPLACE FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid,
  schema_version integer, aggregate_version bigint, occurred_at timestamptz) RETURNS uuid
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO' AS $$
DECLARE
  id uuid := event_id;
  line text;
BEGIN
  -- Only the recorded setting counts, so a stopped publisher or a lost slot never fails the application. A database without
  -- slots, such as one for tests, accepts the event, and so does a slot whose setting is not known.
  IF (SELECT bool_and(coalesce(s.takes_messages, s.init_takes_messages) IS FALSE) FROM walpost.slot s) THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'no publisher of this database takes the events of walpost.emit, so this one '
      'would be lost: set messages = true in an [[outbox]], and start or restart walpost run with it before the application emits';
  END IF;
  IF id IS NULL AND current_setting('server_version_num')::integer >= 180000 THEN
    id := uuidv7();
  ELSIF id IS NULL THEN
    -- 48 bits of milliseconds, the version, 12 bits within the millisecond, and the end of a random uuid.
    id := (overlay(lpad(to_hex((extract(epoch FROM clock_timestamp()) * 4096000)::bigint), 15, '0')
      PLACING '7' FROM 13 FOR 0) || substr(gen_random_uuid()::text, 20))::uuid;
  END IF;
  SELECT row_to_json(e)::text INTO line FROM (SELECT 1 AS v, id AS event_id, emit_event.aggregate_type, emit_event.aggregate_id,
    emit_event.aggregate_version, emit_event.event_type, emit_event.schema_version, emit_event.occurred_at::text AS occurred_at, emit_event.headers,
    CASE WHEN emit_event.payload IS NOT NULL THEN payload_is END AS payload) AS e;
  PERFORM pg_logical_emit_message(true, 'walpost',
    convert_to(line, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END) || '\x0a'::bytea || coalesce(emit_event.payload, ''));
  RETURN id;
END $$;
-- Version 10 of schema walpost: a consumer's event with a known id and another key waits for a decision.

CREATE OR REPLACE FUNCTION walpost.consumer_replay(id bigint) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l record;
  earlier bigint;
  reach text := current_setting('walpost.replay_reach', true);
  allowed text[] := CASE WHEN reach IN ('failed', 'open') THEN ARRAY['pending', 'dead'] ELSE ARRAY['pending', 'dead', 'ignored'] END;
BEGIN
  -- As in consumer_act. The error's code is read under this lock, because the partition's owner may change it.
  PERFORM FROM walpost.consumer_position p JOIN walpost.consumer_dead_letter d ON d.consumer = p.consumer AND d.partition = p.partition
  WHERE d.id = consumer_replay.id FOR UPDATE OF p;
  SELECT d.id, d.consumer, d.key, d.scope, d.version, d.error_code, d.status, d.is_accepted INTO l
  FROM walpost.consumer_dead_letter d WHERE d.id = consumer_replay.id;
  IF reach = 'failed' AND l.error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late') THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('dead letter %s has code %s: replay it by its id or its code', l.id, l.error_code);
  END IF;
  IF coalesce(l.error_code, '') NOT IN ('version_gap', 'version_late') THEN
    RETURN walpost.consumer_act(id, 'replay', allowed, 'replaying', '{}');
  END IF;
  IF l.status = 'ignored' AND l.error_code = 'version_gap' THEN
    PERFORM walpost.consumer_act(id, 'replay', allowed, 'pending', '{}');
    -- It is due, because its predecessor may have been applied meanwhile.
    UPDATE walpost.consumer_dead_letter d SET is_accepted = false, next_retry_at = clock_timestamp() WHERE d.id = l.id;
    RETURN 'pending';
  END IF;
  IF l.is_accepted AND l.status = 'replaying' THEN
    RETURN l.status;
  END IF;
  -- The lower versions that wait go first, or they would be late.
  FOR earlier IN
    SELECT o.id FROM walpost.consumer_dead_letter o
    WHERE l.error_code = 'version_gap' AND o.consumer = l.consumer AND sha256(o.key) = sha256(l.key) AND o.key = l.key
      AND o.status = 'pending' AND o.error_code = 'version_gap' AND coalesce(o.scope = l.scope, true) AND (o.version, o.id) < (l.version, l.id)
    UNION ALL SELECT l.id
  LOOP
    PERFORM walpost.consumer_act(earlier, 'replay', allowed, 'replaying', jsonb_build_object('accepted', l.error_code));
    UPDATE walpost.consumer_dead_letter d SET is_accepted = true WHERE d.id = earlier;
  END LOOP;
  RETURN 'replaying';
END $$;
-- Version 10 of schema walpost: walpost.verdict has replaced walpost.published, which can take an unpublished row for a published one.

DO $$
BEGIN
  DROP FUNCTION IF EXISTS walpost.published(regclass, interval);
EXCEPTION WHEN dependent_objects_still_exist THEN
  -- A user's view must not prevent the upgrade.
  NULL;
END $$;
-- Version 10 of schema walpost: the name of a slot's publication.

ALTER TABLE walpost.slot ADD publication_name text;
COMMENT ON COLUMN walpost.slot.publication_name IS 'the name that the publication had when it was last accepted; the slot is decoded by that name';
-- A rename updates the publication's row, so a row that still has the recorded version has the name of that time.
UPDATE walpost.slot s SET publication_name = p.pubname FROM pg_catalog.pg_publication p
WHERE pg_catalog.jsonb_path_query_first(s.publication, '$[*].publication') = pg_catalog.jsonb_build_object('oid', p.oid::bigint, 'xmin', p.xmin::text);
