-- Version 9 of schema walpost: its version.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 9';
-- Version 9 of schema walpost: walpost.emit chooses uuids of version 7 on every PostgreSQL.

-- Writes one line of JSON, then the payload's bytes. Values have the format in which the publisher receives those of a row.
CREATE OR REPLACE FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid,
  schema_version integer, aggregate_version bigint, occurred_at timestamptz) RETURNS uuid
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO' AS $$
DECLARE
  id uuid := event_id;
  line text;
BEGIN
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
-- Version 9 of schema walpost: room for the row versions of a consumer's position.

-- Under an old snapshot, a row that leaves its full page checks all its earlier index entries. With few rows in a page,
-- each leaves it far less often.
ALTER TABLE walpost.consumer_position SET (fillfactor = 10);
-- Version 9 of schema walpost: a consumer's audit entries have the address of an HTTP client.

CREATE OR REPLACE FUNCTION walpost.consumer_act(letter_id bigint, verb text, allowed text[], becomes text, detail jsonb) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.consumer_dead_letter%ROWTYPE;
  -- Over HTTP everybody acts as the consumer's role.
  client text := nullif(current_setting('walpost.client', true), '');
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
  VALUES (session_user, verb, l.id, l.event_id, detail || jsonb_strip_nulls(jsonb_build_object('consumer', l.consumer, 'client', client)));
  RETURN becomes;
END $$;
