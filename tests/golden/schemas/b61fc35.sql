-- Schema walpost and an outbox table as release b61fc35 left them, by pg_dump --no-owner --inserts.

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

CREATE SCHEMA walpost;

SET default_tablespace = '';

SET default_table_access_method = heap;

CREATE TABLE walpost.dead_letter (
    id bigint NOT NULL,
    slot text NOT NULL,
    outbox text NOT NULL,
    event_id text,
    position_lsn pg_lsn,
    position_ordinal integer,
    committed_at timestamp with time zone,
    topic text DEFAULT ''::text NOT NULL,
    partition integer,
    key bytea,
    headers jsonb,
    record_ms bigint,
    payload bytea,
    raw jsonb,
    status text NOT NULL,
    error_class text,
    error_code text,
    error_text text,
    attempts integer DEFAULT 0 NOT NULL,
    first_failed_at timestamp with time zone,
    last_failed_at timestamp with time zone,
    next_retry_at timestamp with time zone,
    held_behind bigint,
    acted_by text,
    acted_at timestamp with time zone,
    life integer,
    CONSTRAINT dead_letter_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text, 'resolved'::text, 'ignored'::text])))
);

COMMENT ON TABLE walpost.dead_letter IS 'events that could not be published yet; walpost.replay(id), walpost.ignore(id, reason), walpost.resend(event_id) act on them';

COMMENT ON COLUMN walpost.dead_letter.life IS 'of the slot: positions of another life may repeat';

CREATE FUNCTION walpost.acted(letter walpost.dead_letter, verb text, detail jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
  INSERT INTO walpost.audit_log (who, verb, dead_letter_id, event_id, detail)
  VALUES (session_user, verb, letter.id, letter.event_id, detail);
  PERFORM pg_logical_emit_message(true, 'walpost.command', json_build_object('v', 1, 'slot', letter.slot, 'id', letter.id)::text);
END $$;

CREATE FUNCTION walpost.emit(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb DEFAULT NULL::jsonb, event_id uuid DEFAULT NULL::uuid, schema_version integer DEFAULT 1, aggregate_version bigint DEFAULT NULL::bigint, occurred_at timestamp with time zone DEFAULT now()) RETURNS uuid
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  SELECT walpost.emit_event(aggregate_type, aggregate_id, event_type, 'json',
    convert_to(payload::text, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END), headers, event_id, schema_version,
    aggregate_version, occurred_at)
$$;

COMMENT ON FUNCTION walpost.emit(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) IS 'publishes an event with this transaction, without a row; returns its id';

CREATE FUNCTION walpost.emit_bytes(aggregate_type text, aggregate_id text, event_type text, payload bytea, headers jsonb DEFAULT NULL::jsonb, event_id uuid DEFAULT NULL::uuid, schema_version integer DEFAULT 1, aggregate_version bigint DEFAULT NULL::bigint, occurred_at timestamp with time zone DEFAULT now()) RETURNS uuid
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  SELECT walpost.emit_event(aggregate_type, aggregate_id, event_type, 'bytes', payload, headers, event_id, schema_version, aggregate_version, occurred_at)
$$;

COMMENT ON FUNCTION walpost.emit_bytes(aggregate_type text, aggregate_id text, event_type text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) IS 'publishes an event of any bytes with this transaction, without a row; returns its id';

CREATE FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) RETURNS uuid
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET "DateStyle" TO 'ISO'
    AS $$
DECLARE
  id uuid := event_id;
  line text;
BEGIN
  IF id IS NULL AND current_setting('server_version_num')::integer >= 180000 THEN
    id := uuidv7();
  ELSIF id IS NULL THEN
    id := gen_random_uuid();
  END IF;
  SELECT row_to_json(e)::text INTO line FROM (SELECT 1 AS v, id AS event_id, emit_event.aggregate_type, emit_event.aggregate_id,
    emit_event.aggregate_version, emit_event.event_type, emit_event.schema_version, emit_event.occurred_at::text AS occurred_at, emit_event.headers,
    CASE WHEN emit_event.payload IS NOT NULL THEN payload_is END AS payload) AS e;
  PERFORM pg_logical_emit_message(true, 'walpost',
    convert_to(line, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END) || '\x0a'::bytea || coalesce(emit_event.payload, ''));
  RETURN id;
END $$;

CREATE FUNCTION walpost.ignore(id bigint, reason text) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
BEGIN
  IF coalesce(btrim(reason), '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('dead letter %s is not ignored without a reason', ignore.id);
  END IF;
  PERFORM walpost.seize(ignore.id, 'ignored', ARRAY['pending', 'dead', 'held']);
  UPDATE walpost.dead_letter d SET status = 'ignored', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = ignore.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'ignore', jsonb_build_object('reason', reason));
  RETURN l.status;
END $$;

COMMENT ON FUNCTION walpost.ignore(id bigint, reason text) IS 'gives a pending, dead or held letter up, with a reason; returns its new status';

CREATE FUNCTION walpost.refuse(letter walpost.dead_letter, verb text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  acted_at text := to_char(letter.acted_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"');
BEGIN
  RAISE EXCEPTION USING ERRCODE = 'P0001',
    MESSAGE = format('dead letter %s cannot be %s: it is %s%s%s', letter.id, verb, letter.status,
      CASE WHEN letter.status = 'held' AND letter.held_behind IS NOT NULL THEN format(' and waits behind %s', letter.held_behind) ELSE '' END,
      CASE WHEN letter.acted_by IS NOT NULL THEN format(' (by %s at %s)', letter.acted_by, acted_at) ELSE '' END),
    DETAIL = json_build_object('id', letter.id, 'status', letter.status, 'held_behind', letter.held_behind,
      'acted_by', letter.acted_by, 'acted_at', acted_at);
END $$;

CREATE FUNCTION walpost.replay(id bigint) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
BEGIN
  PERFORM walpost.seize(replay.id, 'replayed', ARRAY['pending', 'dead']);
  UPDATE walpost.dead_letter d SET status = 'replaying', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = replay.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'replay', NULL);
  RETURN l.status;
END $$;

COMMENT ON FUNCTION walpost.replay(id bigint) IS 'publishes a pending or dead letter again; returns its new status';

CREATE FUNCTION walpost.resend(event_id text) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  older walpost.dead_letter%ROWTYPE;
  slots text[];
BEGIN
  IF coalesce(resend.event_id, '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'resend needs an event id';
  END IF;
  -- One at a time for each event: of two at once the second sees what the first one made.
  PERFORM pg_advisory_xact_lock(hashtext('walpost.resend'), hashtext(resend.event_id));
  -- On its way already, or behind an older event of its key that it must not overtake.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.status IN ('held', 'replaying') ORDER BY d.id DESC LIMIT 1;
  IF FOUND THEN
    PERFORM walpost.refuse(l, 'resent');
  END IF;
  SELECT array_agg(s.slot ORDER BY s.slot) INTO slots FROM walpost.slot s;
  -- The letter of the event itself tells more than one of an earlier resend.
  SELECT * INTO older FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots)
  ORDER BY d.error_class = 'resend' NULLS FIRST, d.id DESC LIMIT 1;
  IF NOT FOUND THEN
    IF slots IS NULL THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'there is no slot that would publish it';
    ELSIF cardinality(slots) = 1 THEN
      older.slot := slots[1];
    ELSIF current_setting('walpost.slot', true) = ANY (slots) THEN
      older.slot := current_setting('walpost.slot', true);
    ELSE
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('several slots publish from this database: %s', array_to_string(slots, ', ')),
        HINT = 'Say whose event it is: SET walpost.slot = ''name''.';
    END IF;
  END IF;
  INSERT INTO walpost.dead_letter AS d (slot, outbox, event_id, topic, status, error_class, acted_by, acted_at)
  VALUES (older.slot, coalesce(older.outbox, ''), resend.event_id, coalesce(older.topic, ''), 'replaying', 'resend', session_user, clock_timestamp())
  RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'resend', NULL);
  RETURN l.status;
END $$;

COMMENT ON FUNCTION walpost.resend(event_id text) IS 'publishes an event once more, from its letter or the outbox table; returns the status of the letter that it makes';

CREATE FUNCTION walpost.seize(letter_id bigint, verb text, allowed text[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
BEGIN
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.id = letter_id FOR UPDATE;
  IF NOT FOUND THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('there is no dead letter %s', coalesce(letter_id::text, 'NULL'));
  END IF;
  IF l.status <> ALL (allowed) THEN
    PERFORM walpost.refuse(l, verb);
  END IF;
END $$;

CREATE TABLE public.outbox (
    seq bigint NOT NULL,
    event_id uuid DEFAULT gen_random_uuid() NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text,
    aggregate_version bigint,
    event_type text NOT NULL,
    schema_version integer DEFAULT 1 NOT NULL,
    payload jsonb,
    headers jsonb,
    occurred_at timestamp with time zone DEFAULT now()
);

ALTER TABLE public.outbox ALTER COLUMN seq ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME public.outbox_seq_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE walpost.audit_log (
    id bigint NOT NULL,
    at timestamp with time zone DEFAULT now() NOT NULL,
    who text DEFAULT SESSION_USER NOT NULL,
    verb text NOT NULL,
    dead_letter_id bigint,
    event_id text,
    detail jsonb
);

COMMENT ON TABLE walpost.audit_log IS 'actions of operators';

ALTER TABLE walpost.audit_log ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME walpost.audit_log_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

ALTER TABLE walpost.dead_letter ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME walpost.dead_letter_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE walpost.mark (
    lsn pg_lsn NOT NULL,
    xid xid8 NOT NULL,
    at timestamp with time zone NOT NULL
);

COMMENT ON TABLE walpost.mark IS 'places in the log with the oldest transaction open there; tell which rows of the table precede a lost position';

CREATE TABLE walpost.meta (
    version integer NOT NULL
);

COMMENT ON TABLE walpost.meta IS 'version of this schema; one row';

CREATE TABLE walpost.slot (
    slot text NOT NULL,
    state text NOT NULL,
    system_identifier text,
    database text,
    plugin text,
    consistent_point pg_lsn,
    publication jsonb,
    life integer DEFAULT 1 NOT NULL,
    epoch bigint DEFAULT 0 NOT NULL,
    confirmed_lsn pg_lsn,
    committed_at timestamp with time zone,
    reserved_lsn pg_lsn,
    holder text,
    updated_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT slot_state_check CHECK ((state = ANY (ARRAY['creating'::text, 'backfilling'::text, 'ready'::text])))
);

COMMENT ON TABLE walpost.slot IS 'slots that walpost init made, and how far walpost run confirmed';

CREATE TABLE walpost.timeline (
    slot text NOT NULL,
    timeline integer NOT NULL
);

COMMENT ON TABLE walpost.timeline IS 'the timeline that a slot was last read on; a promoted standby has another one';

INSERT INTO public.outbox VALUES (1, '22a4e5f7-cde5-45ae-a82b-3cfb3d014993', 'order', 'free', NULL, 'T', 1, '{"seq": 1}', NULL, '2026-12-26 20:18:31.874807+00');
INSERT INTO public.outbox VALUES (2, 'b9100a49-efa7-48a8-b710-f5e9d0b14970', 'order', 'free', NULL, 'T', 1, '{"seq": 2}', NULL, '2026-12-26 20:18:31.991938+00');
INSERT INTO public.outbox VALUES (3, '302f6283-b064-438d-b457-ac58efb5e076', 'order', 'held', NULL, 'T', 1, '{"seq": 1}', NULL, '2026-12-26 20:18:32.104093+00');
INSERT INTO public.outbox VALUES (4, '93648d4d-6681-41bd-b4cf-e55ff46d022e', 'order', 'held', NULL, 'T', 1, '{"pad": "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx", "seq": 2}', NULL, '2026-12-26 20:18:36.188025+00');
INSERT INTO public.outbox VALUES (5, 'ad4cfbed-29b7-4613-8ebc-5d9766867dfa', 'order', 'held', NULL, 'T', 1, '{"seq": 3}', NULL, '2026-12-26 20:18:40.262034+00');
INSERT INTO public.outbox VALUES (6, '22470fa5-a71b-4227-ba10-4d9a6d1b8d4d', 'order', 'held', NULL, 'T', 1, '{"seq": 4}', NULL, '2026-12-26 20:18:40.318119+00');
INSERT INTO public.outbox VALUES (7, '764695f7-5c77-469f-a3f3-a42205e700a3', 'order', 'other', NULL, 'T', 1, '{"pad": "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx", "seq": 1}', NULL, '2026-12-26 20:18:40.374963+00');
INSERT INTO public.outbox VALUES (8, 'df34f030-1b23-4725-a882-7d7e46a913f3', 'order', 'broken', NULL, 'T', 1, '{"seq": 1}', '[1]', '2026-12-26 20:18:40.453258+00');

INSERT INTO walpost.audit_log OVERRIDING SYSTEM VALUE VALUES (1, '2026-12-26 20:18:40.745428+00', 'walpost', 'ignore', 4, '764695f7-5c77-469f-a3f3-a42205e700a3', '{"reason": "not wanted"}');

INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (1, 'sb61fc35', 'public.outbox', '93648d4d-6681-41bd-b4cf-e55ff46d022e', '0/1DD7850', 1, '2026-12-26 20:18:36.189684+00', 'b61fc35.order', 0, '\x68656c64', '[["event_id", "93648d4d-6681-41bd-b4cf-e55ff46d022e"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/1DD7850:1"]]', 1798316316188, '\x7b22706164223a202278787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878222c2022736571223a20327d', NULL, 'pending', 'event', 'MESSAGE_SIZE_TOO_LARGE', 'too large for the topic''s max.message.bytes of 700', 0, '2026-12-26 20:18:36.291663+00', '2026-12-26 20:18:36.291663+00', '2026-12-27 12:52:36.680237+00', NULL, NULL, NULL, 1);
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (2, 'sb61fc35', 'public.outbox', 'ad4cfbed-29b7-4613-8ebc-5d9766867dfa', '0/1DD8440', 1, '2026-12-26 20:18:40.263149+00', 'b61fc35.order', NULL, '\x68656c64', '[["event_id", "ad4cfbed-29b7-4613-8ebc-5d9766867dfa"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/1DD8440:1"]]', 1798316320262, '\x7b22736571223a20337d', NULL, 'held', NULL, NULL, NULL, 0, NULL, NULL, NULL, 1, NULL, NULL, 1);
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (3, 'sb61fc35', 'public.outbox', '22470fa5-a71b-4227-ba10-4d9a6d1b8d4d', '0/1DD8988', 1, '2026-12-26 20:18:40.319285+00', 'b61fc35.order', NULL, '\x68656c64', '[["event_id", "22470fa5-a71b-4227-ba10-4d9a6d1b8d4d"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/1DD8988:1"]]', 1798316320318, '\x7b22736571223a20347d', NULL, 'held', NULL, NULL, NULL, 0, NULL, NULL, NULL, 1, NULL, NULL, 1);
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (5, 'sb61fc35', 'public.outbox', 'df34f030-1b23-4725-a882-7d7e46a913f3', '0/1DD9AD8', 1, '2026-12-26 20:18:40.454361+00', 'b61fc35.order', NULL, '\x62726f6b656e', NULL, NULL, NULL, '{"seq": "8", "headers": "[1]", "payload": "{\"seq\": 1}", "event_id": "df34f030-1b23-4725-a882-7d7e46a913f3", "event_type": "T", "occurred_at": "2026-12-26 20:18:40.453258+00", "aggregate_id": "broken", "aggregate_type": "order", "schema_version": "1", "aggregate_version": null}', 'pending', 'event', 'headers_not_an_object', 'headers is not a JSON object', 0, '2026-12-26 20:18:40.464458+00', '2026-12-26 20:18:40.464458+00', '2026-12-27 01:53:43.953917+00', NULL, NULL, NULL, 1);
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (4, 'sb61fc35', 'public.outbox', '764695f7-5c77-469f-a3f3-a42205e700a3', '0/1DD9198', 1, '2026-12-26 20:18:40.376125+00', 'b61fc35.order', 0, '\x6f74686572', '[["event_id", "764695f7-5c77-469f-a3f3-a42205e700a3"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/1DD9198:1"]]', 1798316320374, '\x7b22706164223a202278787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878222c2022736571223a20317d', NULL, 'ignored', 'event', 'MESSAGE_SIZE_TOO_LARGE', 'too large for the topic''s max.message.bytes of 700', 0, '2026-12-26 20:18:40.389358+00', '2026-12-26 20:18:40.389358+00', NULL, NULL, 'walpost', '2026-12-26 20:18:40.747584+00', 1);

INSERT INTO walpost.mark VALUES ('0/1DD65E0', '748', '2026-12-26 20:18:31.611572+00');
INSERT INTO walpost.mark VALUES ('0/1DD7238', '754', '2026-12-26 20:18:32.157268+00');

INSERT INTO walpost.meta VALUES (6);

INSERT INTO walpost.slot VALUES ('sb61fc35', 'ready', '7723708640162743729', 'dump_b61fc35', 'pgoutput', '0/1DD6768', '{"table": 16391, "filter": null, "tables": [{"oid": 16404, "xmin": "740", "relation": 16391}], "columns": null, "schemas": [], "publication": {"oid": 16403, "xmin": "740"}}', 1, 1, '0/1DDAAD8', '2026-12-26 20:18:40.454361+00', '0/1DDAAD8', NULL, '2026-12-26 20:18:41.606827+00');

INSERT INTO walpost.timeline VALUES ('sb61fc35', 1);

SELECT pg_catalog.setval('public.outbox_seq_seq', 8, true);

SELECT pg_catalog.setval('walpost.audit_log_id_seq', 1, true);

SELECT pg_catalog.setval('walpost.dead_letter_id_seq', 5, true);

ALTER TABLE ONLY public.outbox
    ADD CONSTRAINT outbox_event_id_key UNIQUE (event_id);

ALTER TABLE ONLY public.outbox
    ADD CONSTRAINT outbox_pkey PRIMARY KEY (seq);

ALTER TABLE ONLY walpost.audit_log
    ADD CONSTRAINT audit_log_pkey PRIMARY KEY (id);

ALTER TABLE ONLY walpost.dead_letter
    ADD CONSTRAINT dead_letter_pkey PRIMARY KEY (id);

ALTER TABLE ONLY walpost.dead_letter
    ADD CONSTRAINT dead_letter_slot_life_position_lsn_position_ordinal_key UNIQUE (slot, life, position_lsn, position_ordinal);

ALTER TABLE ONLY walpost.mark
    ADD CONSTRAINT mark_pkey PRIMARY KEY (lsn);

ALTER TABLE ONLY walpost.meta
    ADD CONSTRAINT meta_pkey PRIMARY KEY (version);

ALTER TABLE ONLY walpost.slot
    ADD CONSTRAINT slot_pkey PRIMARY KEY (slot);

ALTER TABLE ONLY walpost.timeline
    ADD CONSTRAINT timeline_pkey PRIMARY KEY (slot);

CREATE INDEX dead_letter_due ON walpost.dead_letter USING btree (next_retry_at) WHERE (status = 'pending'::text);

CREATE INDEX dead_letter_event ON walpost.dead_letter USING btree (event_id);

CREATE INDEX dead_letter_open ON walpost.dead_letter USING btree (slot, outbox, topic, key, life, position_lsn, position_ordinal) WHERE (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text]));

CREATE INDEX dead_letter_status ON walpost.dead_letter USING btree (slot, status);

CREATE UNIQUE INDEX meta_one ON walpost.meta USING btree ((true));

REVOKE ALL ON FUNCTION walpost.acted(letter walpost.dead_letter, verb text, detail jsonb) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit_bytes(aggregate_type text, aggregate_id text, event_type text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.ignore(id bigint, reason text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.refuse(letter walpost.dead_letter, verb text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.replay(id bigint) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.resend(event_id text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.seize(letter_id bigint, verb text, allowed text[]) FROM PUBLIC;

