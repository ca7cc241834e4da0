-- Version 11 of schema walpost: its version.
-- It alters no column of walpost.slot. That would wait for each open transaction that has emitted an event, and stall all others.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 11';
-- Version 11 of schema walpost: walpost.emit neither scans nor locks walpost.slot.

-- A publisher updates walpost.slot every few seconds, so under an old snapshot each read of it walks thousands of row versions.
CREATE TABLE walpost.message_setting (
  slot text PRIMARY KEY,
  -- NULL: not known.
  takes_messages boolean
);
COMMENT ON TABLE walpost.message_setting IS 'whether each slot takes the events of walpost.emit; a trigger copies it from walpost.slot when it changes';

CREATE FUNCTION walpost.copy_message_setting() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF TG_OP = 'TRUNCATE' OR OLD.slot IS DISTINCT FROM NEW.slot THEN
    DELETE FROM walpost.message_setting s WHERE TG_OP = 'TRUNCATE' OR s.slot = OLD.slot;
  END IF;
  IF NEW.slot IS NOT NULL THEN
    INSERT INTO walpost.message_setting AS s VALUES (NEW.slot, coalesce(NEW.takes_messages, NEW.init_takes_messages))
    ON CONFLICT (slot) DO UPDATE SET takes_messages = excluded.takes_messages WHERE s.takes_messages IS DISTINCT FROM excluded.takes_messages;
  END IF;
  RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION walpost.copy_message_setting() FROM PUBLIC;

-- A trigger, because a publisher of an earlier release writes only walpost.slot.
CREATE TRIGGER copy_message_setting AFTER INSERT OR DELETE OR UPDATE OF slot, takes_messages, init_takes_messages ON walpost.slot
FOR EACH ROW EXECUTE FUNCTION walpost.copy_message_setting();
CREATE TRIGGER empty_message_setting AFTER TRUNCATE ON walpost.slot EXECUTE FUNCTION walpost.copy_message_setting();
INSERT INTO walpost.message_setting SELECT slot, coalesce(takes_messages, init_takes_messages) FROM walpost.slot;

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
  IF (SELECT bool_and(s.takes_messages IS FALSE) FROM walpost.message_setting s) THEN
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
-- Version 11 of schema walpost: what shows later whether the application has deleted rows.

ALTER TABLE walpost.mark ADD uneven_sequences bigint[], ADD counters jsonb;
COMMENT ON COLUMN walpost.mark.uneven_sequences IS 'the sequences of the outbox tables that had a cache, or did not count by one; NULL: not known';
COMMENT ON COLUMN walpost.mark.counters IS 'the server''s statistics of the outbox tables, and the timeline; NULL: not known';
-- Version 11 of schema walpost: recovery without an operator.

ALTER TABLE walpost.timeline ADD hosts text[], ADD auto_recoveries jsonb;
COMMENT ON COLUMN walpost.timeline.hosts IS 'the hosts of postgres.url at the last take-over; a promoted copy of the database has others';
COMMENT ON COLUMN walpost.timeline.auto_recoveries IS 'the last automatic recoveries, newest first, each with its time, its cause and the epoch of its last attempt';

-- A record without header wal_timeline is of timeline 1 only if a release that knows the header has sent it.
ALTER TABLE walpost.timeline ADD cluster text, ADD cluster_since timestamptz, ADD taken_on integer, ADD taken_since timestamptz;
COMMENT ON COLUMN walpost.timeline.cluster IS 'the system identifier at the last take-over by a publisher that sends header wal_timeline';
COMMENT ON COLUMN walpost.timeline.cluster_since IS 'the first such take-over on that cluster; an audit calls no older record undone';
COMMENT ON COLUMN walpost.timeline.taken_on IS 'the timeline of the last such take-over; unlike column timeline, a recovery does not change it';
COMMENT ON COLUMN walpost.timeline.taken_since IS 'the first such take-over on that timeline';
