-- Schema walpost and an outbox table as release ab32535 left them, by pg_dump --no-owner --inserts.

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

CREATE TYPE walpost.event AS (
	id text,
	type text,
	key text,
	occurred_at timestamp with time zone,
	headers jsonb,
	payload jsonb,
	partition integer,
	"offset" bigint
);

COMMENT ON TYPE walpost.event IS 'what walpost consume passes to the function of a handler';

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
    order_by text,
    CONSTRAINT dead_letter_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text, 'resolved'::text, 'ignored'::text])))
);

COMMENT ON TABLE walpost.dead_letter IS 'events that could not be published yet; walpost.replay(id), walpost.ignore(id, reason), walpost.resend(event_id) act on them';

COMMENT ON COLUMN walpost.dead_letter.life IS 'life of the slot: positions may repeat in another life';

CREATE FUNCTION walpost.acted(letter walpost.dead_letter, verb text, detail jsonb) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  -- Over HTTP everybody acts as the publisher's role.
  client text := nullif(current_setting('walpost.client', true), '');
BEGIN
  IF client IS NOT NULL THEN
    detail := coalesce(detail, '{}') || jsonb_build_object('client', client);
  END IF;
  INSERT INTO walpost.audit_log (who, verb, dead_letter_id, event_id, detail)
  VALUES (session_user, verb, letter.id, letter.event_id, detail);
  PERFORM pg_logical_emit_message(true, 'walpost.command', json_build_object('v', 1, 'slot', letter.slot, 'id', letter.id)::text);
END $$;

CREATE FUNCTION walpost.attached(partition oid) RETURNS xid8
    LANGUAGE sql STABLE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  SELECT (walpost.writer(i.xmin)::text::bigint + 1)::text::xid8 FROM pg_inherits i WHERE i.inhrelid = attached.partition
$$;

COMMENT ON FUNCTION walpost.attached(partition oid) IS 'the first transaction whose rows of a partition were published; NULL of other tables';

CREATE FUNCTION walpost.consumer_act(letter_id bigint, verb text, allowed text[], becomes text, detail jsonb) RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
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

CREATE FUNCTION walpost.consumer_ignore(id bigint, reason text) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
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

COMMENT ON FUNCTION walpost.consumer_ignore(id bigint, reason text) IS 'ignores an open dead letter of a consumer, for a reason; returns its new status';

CREATE FUNCTION walpost.consumer_release(letter_id bigint) RETURNS void
    LANGUAGE sql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  UPDATE walpost.consumer_dead_letter n SET status = 'replaying', replaying_since = clock_timestamp(), held_behind = NULL
  WHERE n.status = 'held' AND n.id = (
    SELECT o.id FROM walpost.consumer_dead_letter l JOIN walpost.consumer_dead_letter o
      ON o.consumer = l.consumer AND sha256(o.key) = sha256(l.key) AND o.key = l.key AND o.status IN ('pending', 'replaying', 'held', 'dead')
    WHERE l.id = letter_id ORDER BY o.id LIMIT 1)
$$;

CREATE FUNCTION walpost.consumer_replay(id bigint) RETURNS text
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  SELECT walpost.consumer_act(id, 'replay', ARRAY['pending', 'dead'], 'replaying', '{}')
$$;

COMMENT ON FUNCTION walpost.consumer_replay(id bigint) IS 'applies a consumer''s dead letter with status pending or dead again; returns its new status';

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

CREATE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '00:00:00'::interval) RETURNS TABLE(slot text, lsn pg_lsn, at timestamp with time zone)
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
  SELECT s.slot, p.lsn, p.at
  FROM walpost.slot s
    LEFT JOIN LATERAL (
      SELECT s.confirmed_lsn, s.updated_at WHERE horizon.keep <= '0' AND s.confirmed_lsn IS NOT NULL
      UNION ALL (SELECT p.lsn, p.at FROM walpost.passed p WHERE horizon.keep > '0' AND p.slot = s.slot AND p.life = s.life AND p.at <= now() - horizon.keep
        ORDER BY p.at DESC LIMIT 1)
    ) p (lsn, at) ON s.state = 'ready'
      AND s.system_identifier = (SELECT system_identifier::text FROM pg_control_system())
      AND EXISTS (SELECT FROM pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = s.database AND r.wal_status <> 'lost'
        AND r.confirmed_flush_lsn <= s.reserved_lsn)
      AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.read_to > coalesce(s.confirmed_lsn, '0/0')))
  -- Of the table itself, of one that it is a partition of, or of one of its partitions. Without a fingerprint it is not known which tables the slot
  -- publishes.
  WHERE s.publication IS NULL OR NOT jsonb_path_exists(s.publication, '$.**.table') OR EXISTS (
    SELECT FROM (SELECT horizon.outbox AS oid UNION SELECT relid FROM pg_partition_ancestors(horizon.outbox) UNION SELECT relid FROM pg_partition_tree(horizon.outbox)) t
    WHERE jsonb_path_exists(s.publication, '$.**.table ? (@ == $oid)', jsonb_build_object('oid', t.oid::bigint)))
$_$;

COMMENT ON FUNCTION walpost.horizon(outbox regclass, keep interval) IS 'where each slot of an outbox table stood that long ago; NULL: no row may be removed';

CREATE FUNCTION walpost.ignore(id bigint, reason text) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  allowed text[] := ARRAY['pending', 'dead', 'held'];
BEGIN
  IF coalesce(btrim(reason), '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('cannot ignore dead letter %s without a reason', ignore.id);
  END IF;
  IF EXISTS (SELECT FROM walpost.dead_letter d WHERE d.id = ignore.id AND d.status = 'replaying'
      AND coalesce(d.acted_at, d.last_failed_at, d.committed_at) < clock_timestamp() - interval '1 minute') THEN
    allowed := allowed || 'replaying'::text;
  END IF;
  PERFORM walpost.seize(ignore.id, 'ignored', allowed);
  UPDATE walpost.dead_letter d SET status = 'ignored', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = ignore.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'ignore', jsonb_build_object('reason', reason));
  RETURN l.status;
END $$;

COMMENT ON FUNCTION walpost.ignore(id bigint, reason text) IS 'ignores a dead letter with status pending, dead or held, for a reason; returns its new status';

CREATE FUNCTION walpost.published(outbox regclass, keep interval DEFAULT '00:00:00'::interval) RETURNS TABLE(after xid8, before xid8)
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
  WITH self AS (
    SELECT t.oid, n.nspname || '.' || c.relname AS name
    FROM (SELECT published.outbox AS oid UNION SELECT relid FROM pg_partition_ancestors(published.outbox)) t
      JOIN pg_class c ON c.oid = t.oid JOIN pg_namespace n ON n.oid = c.relnamespace
  ), horizon AS (
    SELECT min(h.lsn) AS lsn, array_agg(h.slot) AS slots FROM walpost.horizon(published.outbox, published.keep) h HAVING bool_and(h.lsn IS NOT NULL)
  ), began AS (
    SELECT c.since_xid FROM walpost.covered c, horizon h WHERE c.outbox IN (SELECT name FROM self) AND c.slot = ANY (h.slots) ORDER BY c.since_xid LIMIT 1
  )
  SELECT greatest(b.since_xid, attached.xid), m.xid
  FROM horizon h, began b
    CROSS JOIN LATERAL (SELECT m.xid FROM walpost.mark m
      -- Marks of another cluster mean nothing here.
      WHERE m.lsn <= h.lsn AND m.xmin = m.written_by::xid AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn)
      ORDER BY m.lsn DESC LIMIT 1) m
    -- Rows that were in the table before it became a partition were not published.
    LEFT JOIN LATERAL (SELECT walpost.attached(published.outbox) AS xid) attached ON true
  WHERE m.xid > b.since_xid
    -- A dead letter whose row cannot be told from others. A message has no row: any role may write one that is malformed.
    AND NOT EXISTS (SELECT FROM walpost.dead_letter d WHERE d.event_id IS NULL AND d.order_by IS NULL AND d.outbox IN (SELECT name FROM self)
      AND d.status IN ('pending', 'replaying', 'held', 'dead') AND NOT EXISTS (SELECT FROM jsonb_object_keys(d.raw) k WHERE k LIKE 'walpost.%'))
$$;

COMMENT ON FUNCTION walpost.published(outbox regclass, keep interval) IS 'transactions whose rows of an outbox table were published that long ago: after <= walpost.writer(xmin) < before';

CREATE FUNCTION walpost.refuse(id bigint, status text, held_behind bigint, acted_by text, acted timestamp with time zone, verb text) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  acted_at text := to_char(acted AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"');
BEGIN
  RAISE EXCEPTION USING ERRCODE = 'P0001',
    MESSAGE = format('dead letter %s cannot be %s: it is %s%s%s', id, verb, status,
      CASE WHEN status = 'held' AND held_behind IS NOT NULL THEN format(' and waits behind %s', held_behind) ELSE '' END,
      CASE WHEN acted_by IS NOT NULL THEN format(' (by %s at %s)', acted_by, acted_at) ELSE '' END),
    DETAIL = json_build_object('id', id, 'status', status, 'held_behind', held_behind, 'acted_by', acted_by, 'acted_at', acted_at);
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

COMMENT ON FUNCTION walpost.replay(id bigint) IS 'publishes a dead letter with status pending or dead again; returns its new status';

CREATE FUNCTION walpost.resend(event_id text) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  older walpost.dead_letter%ROWTYPE;
  slots text[];
  -- Without a table the publisher searches for the event, and refuses it if several tables have it.
  wanted text := nullif(current_setting('walpost.outbox', true), '');
  tables text[];
BEGIN
  IF coalesce(resend.event_id, '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'resend needs an event id';
  END IF;
  -- One at a time for each event, so that a concurrent call sees the dead letter of the first one.
  PERFORM pg_advisory_xact_lock(hashtext('walpost.resend'), hashtext(resend.event_id));
  SELECT array_agg(s.slot ORDER BY s.slot) INTO slots FROM walpost.slot s;
  IF current_setting('walpost.slot', true) = ANY (slots) THEN
    slots := ARRAY[current_setting('walpost.slot')];
  END IF;
  IF wanted IS NULL THEN
    SELECT array_agg(DISTINCT d.outbox ORDER BY d.outbox) INTO tables FROM walpost.dead_letter d
    WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.outbox <> '';
    IF cardinality(tables) > 1 THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('event %s is in several tables: %s; name one: SET walpost.outbox = %L',
        resend.event_id, array_to_string(tables, ', '), tables[1]);
    END IF;
  END IF;
  -- Already being published, or waiting for an older event of its key.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.status IN ('held', 'replaying')
    AND (wanted IS NULL OR d.outbox IN (wanted, '')) ORDER BY d.status, d.id DESC LIMIT 1;
  IF FOUND THEN
    PERFORM walpost.refuse(l.id, l.status, l.held_behind, l.acted_by, l.acted_at, 'resent');
  END IF;
  -- The event's own dead letter has more data than that of an earlier resend.
  SELECT * INTO older FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND (wanted IS NULL OR d.outbox IN (wanted, ''))
  ORDER BY d.error_class = 'resend' NULLS FIRST, d.id DESC LIMIT 1;
  IF NOT FOUND THEN
    IF slots IS NULL THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'no slot publishes from this database';
    ELSIF cardinality(slots) = 1 THEN
      older.slot := slots[1];
    ELSE
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('several slots publish from this database: %s', array_to_string(slots, ', ')),
        HINT = 'Select the slot: SET walpost.slot = ''name''.';
    END IF;
  END IF;
  INSERT INTO walpost.dead_letter AS d (slot, outbox, event_id, topic, status, error_class, acted_by, acted_at)
  VALUES (older.slot, coalesce(wanted, ''), resend.event_id, coalesce(older.topic, ''), 'replaying', 'resend', session_user, clock_timestamp())
  RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'resend', NULL);
  RETURN l.status;
END $$;

COMMENT ON FUNCTION walpost.resend(event_id text) IS 'publishes an event once more, from its dead letter or the outbox table; returns the status of the new dead letter';

CREATE FUNCTION walpost.seize(letter_id bigint, verb text, allowed text[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
BEGIN
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.id = letter_id AND d.slot = coalesce(nullif(current_setting('walpost.slot', true), ''), d.slot)
  FOR UPDATE;
  IF NOT FOUND THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('there is no dead letter %s', coalesce(letter_id::text, 'NULL'));
  END IF;
  IF l.status <> ALL (allowed) THEN
    PERFORM walpost.refuse(l.id, l.status, l.held_behind, l.acted_by, l.acted_at, verb);
  END IF;
END $$;

CREATE FUNCTION walpost.writer(row_xmin xid) RETURNS xid8
    LANGUAGE sql STABLE
    AS $$
  SELECT (pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint
    - ((pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint - row_xmin::text::bigint) & 4294967295))::text::pg_catalog.xid8
$$;

COMMENT ON FUNCTION walpost.writer(row_xmin xid) IS 'the transaction that wrote a row, by the row''s xmin';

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

CREATE TABLE walpost.backfill (
    slot text NOT NULL,
    outbox text NOT NULL,
    reason text NOT NULL,
    since_xid xid8,
    since_time timestamp with time zone,
    open_below xid8,
    requested_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    first text,
    last text,
    reached jsonb,
    rows_sent bigint DEFAULT 0 NOT NULL,
    rows_left bigint,
    read_to pg_lsn,
    CONSTRAINT backfill_reason_check CHECK ((reason = ANY (ARRAY['backfill'::text, 'recover'::text])))
);

COMMENT ON TABLE walpost.backfill IS 'rows of the outbox tables that walpost run publishes before it reads the slot, as walpost init or walpost recover requested';

CREATE TABLE walpost.cleanup (
    outbox text NOT NULL,
    low text,
    removed_to bigint,
    swept_at timestamp with time zone,
    last_at timestamp with time zone,
    removed_rows bigint DEFAULT 0 NOT NULL
);

COMMENT ON TABLE walpost.cleanup IS 'how far walpost cleanup is with each outbox table';

CREATE TABLE walpost.consumer_dead_letter (
    id bigint NOT NULL,
    consumer text NOT NULL,
    event_id text NOT NULL,
    event_type text,
    partition integer NOT NULL,
    "offset" bigint NOT NULL,
    key bytea,
    headers jsonb NOT NULL,
    value bytea,
    record_at timestamp with time zone NOT NULL,
    status text NOT NULL,
    error_class text,
    error_code text,
    error_text text,
    attempts integer DEFAULT 0 NOT NULL,
    first_failed_at timestamp with time zone,
    last_failed_at timestamp with time zone,
    next_retry_at timestamp with time zone,
    replaying_since timestamp with time zone,
    held_behind bigint,
    acted_by text,
    acted_at timestamp with time zone,
    CONSTRAINT consumer_dead_letter_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text, 'resolved'::text, 'ignored'::text])))
);

COMMENT ON TABLE walpost.consumer_dead_letter IS 'events that could not be applied yet; walpost.consumer_replay(id) and walpost.consumer_ignore(id, reason) act on them';

ALTER TABLE walpost.consumer_dead_letter ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME walpost.consumer_dead_letter_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE walpost.consumer_position (
    consumer text NOT NULL,
    partition integer NOT NULL,
    topic text NOT NULL,
    topic_id text,
    next_offset bigint NOT NULL,
    token bigint NOT NULL,
    forgotten timestamp with time zone,
    added_at timestamp with time zone,
    has_gap boolean DEFAULT false NOT NULL,
    gaps_accepted integer DEFAULT 0 NOT NULL,
    updated_at timestamp with time zone DEFAULT now() NOT NULL
);

COMMENT ON TABLE walpost.consumer_position IS 'how far walpost consume is with each partition of a topic';

CREATE TABLE walpost.covered (
    slot text NOT NULL,
    outbox text NOT NULL,
    since_xid xid8 NOT NULL,
    above text
);

COMMENT ON TABLE walpost.covered IS 'from which transaction on each slot brings the rows of an outbox table';

ALTER TABLE walpost.dead_letter ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME walpost.dead_letter_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE walpost.inbox (
    consumer text NOT NULL,
    event_id text NOT NULL,
    partition integer NOT NULL,
    "offset" bigint NOT NULL,
    record_at timestamp with time zone NOT NULL,
    processed_at timestamp with time zone DEFAULT now() NOT NULL
);

COMMENT ON TABLE walpost.inbox IS 'events that walpost consume has applied or made dead letters of; a repeated one is passed over';

CREATE TABLE walpost.mark (
    lsn pg_lsn NOT NULL,
    xid xid8 NOT NULL,
    at timestamp with time zone NOT NULL,
    numbers jsonb,
    written_by xid8 DEFAULT pg_current_xact_id() NOT NULL
);

COMMENT ON TABLE walpost.mark IS 'WAL positions with the oldest transaction open there; show which rows of the table precede a lost position';

CREATE TABLE walpost.meta (
    version integer NOT NULL,
    readable_from integer
);

COMMENT ON TABLE walpost.meta IS 'version of this schema, and which walpost can work with it; one row';

CREATE VIEW walpost.open_event AS
 SELECT c.outbox,
    d.event_id
   FROM (walpost.dead_letter d
     JOIN ( SELECT DISTINCT covered.outbox
           FROM walpost.covered) c ON (((d.outbox = c.outbox) OR (d.outbox = ''::text))))
  WHERE ((d.event_id IS NOT NULL) AND (d.status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text])));

COMMENT ON VIEW walpost.open_event IS 'events of each outbox table that are not published yet because of a dead letter; their rows stay';

CREATE TABLE walpost.passed (
    slot text NOT NULL,
    life integer NOT NULL,
    at timestamp with time zone NOT NULL,
    lsn pg_lsn NOT NULL
);

COMMENT ON TABLE walpost.passed IS 'where each slot stood when; shows which rows were published for how long';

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
    halted jsonb,
    updated_at timestamp with time zone DEFAULT now() NOT NULL,
    CONSTRAINT slot_state_check CHECK ((state = ANY (ARRAY['creating'::text, 'ready'::text])))
);

COMMENT ON TABLE walpost.slot IS 'slots created by walpost init, with the position confirmed by walpost run';

CREATE TABLE walpost.timeline (
    slot text NOT NULL,
    timeline integer NOT NULL
);

COMMENT ON TABLE walpost.timeline IS 'the timeline on which a slot was last read; a promoted standby has a different one';

INSERT INTO public.outbox VALUES (1, '74036dfa-f4d7-4f35-ba92-76575bb8c7e4', 'order', 'free', NULL, 'T', 1, '{"seq": 1}', NULL, '2026-12-26 20:19:05.361291+00');
INSERT INTO public.outbox VALUES (2, '84449fb4-d33a-45a1-871e-b9feb5a7bdbd', 'order', 'free', NULL, 'T', 1, '{"seq": 2}', NULL, '2026-12-26 20:19:05.642691+00');
INSERT INTO public.outbox VALUES (3, 'c3aaa32e-977e-46fc-a906-1cc9485f63f9', 'order', 'held', NULL, 'T', 1, '{"seq": 1}', NULL, '2026-12-26 20:19:05.821834+00');
INSERT INTO public.outbox VALUES (4, '594302c5-b20a-447f-a3de-bc18d56334be', 'order', 'held', NULL, 'T', 1, '{"pad": "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx", "seq": 2}', NULL, '2026-12-26 20:19:09.962651+00');
INSERT INTO public.outbox VALUES (5, '89bca7aa-37e0-422b-84a0-392d9a80c7e5', 'order', 'held', NULL, 'T', 1, '{"seq": 3}', NULL, '2026-12-26 20:19:14.103162+00');
INSERT INTO public.outbox VALUES (6, '6a6dfd65-eda6-44da-9d27-8dd3581c8f30', 'order', 'held', NULL, 'T', 1, '{"seq": 4}', NULL, '2026-12-26 20:19:14.242659+00');
INSERT INTO public.outbox VALUES (7, '697f1899-d3b9-4be0-b86d-f8162dae13e1', 'order', 'other', NULL, 'T', 1, '{"pad": "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx", "seq": 1}', NULL, '2026-12-26 20:19:14.352642+00');
INSERT INTO public.outbox VALUES (8, '0633c5c9-7afb-4977-8ced-795826783ec1', 'order', 'broken', NULL, 'T', 1, '{"seq": 1}', '[1]', '2026-12-26 20:19:14.472978+00');

INSERT INTO walpost.audit_log OVERRIDING SYSTEM VALUE VALUES (1, '2026-12-26 20:19:14.735788+00', 'walpost', 'ignore', 4, '697f1899-d3b9-4be0-b86d-f8162dae13e1', '{"reason": "not wanted"}');

INSERT INTO walpost.consumer_dead_letter OVERRIDING SYSTEM VALUE VALUES (1, 'stock', '74036dfa-f4d7-4f35-ba92-76575bb8c7e4', 'T', 0, 0, '\x66726565', '[["event_id", "74036dfa-f4d7-4f35-ba92-76575bb8c7e4"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/2754780:1"]]', '\x7b22736571223a20317d', '2026-12-26 20:19:05.361+00', 'pending', 'event', 'P0001', 'out of stock', 0, '2026-12-26 20:19:18.042028+00', '2026-12-26 20:19:18.042028+00', '2026-12-27 00:12:08.305119+00', '2026-12-26 20:19:18.042028+00', NULL, NULL, NULL);
INSERT INTO walpost.consumer_dead_letter OVERRIDING SYSTEM VALUE VALUES (2, 'stock', '84449fb4-d33a-45a1-871e-b9feb5a7bdbd', 'T', 0, 1, '\x66726565', '[["event_id", "84449fb4-d33a-45a1-871e-b9feb5a7bdbd"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/2754F70:1"]]', '\x7b22736571223a20327d', '2026-12-26 20:19:05.642+00', 'held', NULL, NULL, NULL, 0, NULL, NULL, NULL, '2026-12-26 20:19:18.043447+00', 1, NULL, NULL);

INSERT INTO walpost.consumer_position VALUES ('stock', 0, 'ab32535.order', '2pIt14oTRiOF9qdNmU7ngA', 3, -3506051803723500103, NULL, NULL, false, 0, '2026-12-26 20:19:18.047591+00');

INSERT INTO walpost.covered VALUES ('sab32535', 'public.outbox', '820', '');

INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (1, 'sab32535', 'public.outbox', '594302c5-b20a-447f-a3de-bc18d56334be', '0/27554C8', 1, '2026-12-26 20:19:09.963917+00', 'ab32535.order', 0, '\x68656c64', '[["event_id", "594302c5-b20a-447f-a3de-bc18d56334be"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/27554C8:1"]]', 1798316349962, '\x7b22706164223a202278787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878222c2022736571223a20327d', NULL, 'pending', 'event', 'MESSAGE_SIZE_TOO_LARGE', 'too large for the topic''s max.message.bytes of 700', 0, '2026-12-26 20:19:10.075222+00', '2026-12-26 20:19:10.075222+00', '2026-12-27 05:42:46.440387+00', NULL, NULL, NULL, 1, '4');
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (2, 'sab32535', 'public.outbox', '89bca7aa-37e0-422b-84a0-392d9a80c7e5', '0/2756140', 1, '2026-12-26 20:19:14.104661+00', 'ab32535.order', NULL, '\x68656c64', '[["event_id", "89bca7aa-37e0-422b-84a0-392d9a80c7e5"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/2756140:1"]]', 1798316354103, '\x7b22736571223a20337d', NULL, 'held', NULL, NULL, NULL, 0, NULL, NULL, NULL, 1, NULL, NULL, 1, '5');
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (3, 'sab32535', 'public.outbox', '6a6dfd65-eda6-44da-9d27-8dd3581c8f30', '0/2756710', 1, '2026-12-26 20:19:14.246755+00', 'ab32535.order', NULL, '\x68656c64', '[["event_id", "6a6dfd65-eda6-44da-9d27-8dd3581c8f30"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/2756710:1"]]', 1798316354242, '\x7b22736571223a20347d', NULL, 'held', NULL, NULL, NULL, 0, NULL, NULL, NULL, 1, NULL, NULL, 1, '6');
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (5, 'sab32535', 'public.outbox', '0633c5c9-7afb-4977-8ced-795826783ec1', '0/2757970', 1, '2026-12-26 20:19:14.474056+00', 'ab32535.order', NULL, '\x62726f6b656e', NULL, NULL, NULL, '{"seq": "8", "headers": "[1]", "payload": "{\"seq\": 1}", "event_id": "0633c5c9-7afb-4977-8ced-795826783ec1", "event_type": "T", "occurred_at": "2026-12-26 20:19:14.472978+00", "aggregate_id": "broken", "aggregate_type": "order", "schema_version": "1", "aggregate_version": null}', 'pending', 'event', 'headers_not_an_object', 'headers is not a JSON object', 0, '2026-12-26 20:19:14.491982+00', '2026-12-26 20:19:14.491982+00', '2026-12-27 18:30:11.513843+00', NULL, NULL, NULL, 1, '8');
INSERT INTO walpost.dead_letter OVERRIDING SYSTEM VALUE VALUES (4, 'sab32535', 'public.outbox', '697f1899-d3b9-4be0-b86d-f8162dae13e1', '0/2756FA8', 1, '2026-12-26 20:19:14.353915+00', 'ab32535.order', 0, '\x6f74686572', '[["event_id", "697f1899-d3b9-4be0-b86d-f8162dae13e1"], ["aggregate_type", "order"], ["event_type", "T"], ["schema_version", "1"], ["wal_position", "0/2756FA8:1"]]', 1798316354352, '\x7b22706164223a202278787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878787878222c2022736571223a20317d', NULL, 'ignored', 'event', 'MESSAGE_SIZE_TOO_LARGE', 'too large for the topic''s max.message.bytes of 700', 0, '2026-12-26 20:19:14.371911+00', '2026-12-26 20:19:14.371911+00', NULL, NULL, 'walpost', '2026-12-26 20:19:14.739626+00', 1, '7');

INSERT INTO walpost.inbox VALUES ('stock', '74036dfa-f4d7-4f35-ba92-76575bb8c7e4', 0, 0, '2026-12-26 20:19:05.361+00', '2026-12-26 20:19:18.015111+00');
INSERT INTO walpost.inbox VALUES ('stock', '84449fb4-d33a-45a1-871e-b9feb5a7bdbd', 0, 1, '2026-12-26 20:19:05.642+00', '2026-12-26 20:19:18.015111+00');
INSERT INTO walpost.inbox VALUES ('stock', 'c3aaa32e-977e-46fc-a906-1cc9485f63f9', 0, 2, '2026-12-26 20:19:05.821+00', '2026-12-26 20:19:18.015111+00');

INSERT INTO walpost.mark VALUES ('0/2753E38', '819', '2026-12-26 20:19:04.940479+00', '{"16647": 0}', '819');
INSERT INTO walpost.mark VALUES ('0/2754A60', '825', '2026-12-26 20:19:05.382704+00', '{"16647": 1}', '825');
INSERT INTO walpost.mark VALUES ('0/27589C0', '848', '2026-12-26 20:19:15.378946+00', '{"16647": 1}', '849');

INSERT INTO walpost.meta VALUES (1, NULL);

INSERT INTO walpost.passed VALUES ('sab32535', 1, '2026-12-26 20:19:15.371044+00', '0/27589C0');

INSERT INTO walpost.slot VALUES ('sab32535', 'ready', '7723708640162743729', 'dump_ab32535', 'pgoutput', '0/2754020', '{"reach": [], "table": 16648, "filter": null, "tables": [{"oid": 16661, "xmin": "816", "relation": 16648}], "columns": null, "schemas": [], "rewritten": null, "publication": {"oid": 16660, "xmin": "816"}}', 1, 1798316344936, '0/27589C0', '2026-12-26 20:19:14.474056+00', '0/27589C0', NULL, NULL, '2026-12-26 20:19:15.381902+00');

INSERT INTO walpost.timeline VALUES ('sab32535', 1);

SELECT pg_catalog.setval('public.outbox_seq_seq', 8, true);

SELECT pg_catalog.setval('walpost.audit_log_id_seq', 1, true);

SELECT pg_catalog.setval('walpost.consumer_dead_letter_id_seq', 2, true);

SELECT pg_catalog.setval('walpost.dead_letter_id_seq', 5, true);

ALTER TABLE ONLY public.outbox
    ADD CONSTRAINT outbox_event_id_key UNIQUE (event_id);

ALTER TABLE ONLY public.outbox
    ADD CONSTRAINT outbox_pkey PRIMARY KEY (seq);

ALTER TABLE ONLY walpost.audit_log
    ADD CONSTRAINT audit_log_pkey PRIMARY KEY (id);

ALTER TABLE ONLY walpost.backfill
    ADD CONSTRAINT backfill_pkey PRIMARY KEY (slot, outbox);

ALTER TABLE ONLY walpost.cleanup
    ADD CONSTRAINT cleanup_pkey PRIMARY KEY (outbox);

ALTER TABLE ONLY walpost.consumer_dead_letter
    ADD CONSTRAINT consumer_dead_letter_consumer_event_id_key UNIQUE (consumer, event_id);

ALTER TABLE ONLY walpost.consumer_dead_letter
    ADD CONSTRAINT consumer_dead_letter_pkey PRIMARY KEY (id);

ALTER TABLE ONLY walpost.consumer_position
    ADD CONSTRAINT consumer_position_pkey PRIMARY KEY (consumer, partition);

ALTER TABLE ONLY walpost.covered
    ADD CONSTRAINT covered_pkey PRIMARY KEY (slot, outbox);

ALTER TABLE ONLY walpost.dead_letter
    ADD CONSTRAINT dead_letter_pkey PRIMARY KEY (id);

ALTER TABLE ONLY walpost.dead_letter
    ADD CONSTRAINT dead_letter_slot_life_position_lsn_position_ordinal_key UNIQUE (slot, life, position_lsn, position_ordinal);

ALTER TABLE ONLY walpost.inbox
    ADD CONSTRAINT inbox_pkey PRIMARY KEY (consumer, event_id);

ALTER TABLE ONLY walpost.mark
    ADD CONSTRAINT mark_pkey PRIMARY KEY (lsn);

ALTER TABLE ONLY walpost.meta
    ADD CONSTRAINT meta_pkey PRIMARY KEY (version);

ALTER TABLE ONLY walpost.passed
    ADD CONSTRAINT passed_pkey PRIMARY KEY (slot, at);

ALTER TABLE ONLY walpost.slot
    ADD CONSTRAINT slot_pkey PRIMARY KEY (slot);

ALTER TABLE ONLY walpost.timeline
    ADD CONSTRAINT timeline_pkey PRIMARY KEY (slot);

CREATE INDEX consumer_dead_letter_key ON walpost.consumer_dead_letter USING btree (consumer, sha256(key), id) WHERE (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text]));

CREATE INDEX consumer_dead_letter_open ON walpost.consumer_dead_letter USING btree (consumer, partition, id) WHERE (status = ANY (ARRAY['pending'::text, 'replaying'::text]));

CREATE INDEX dead_letter_due ON walpost.dead_letter USING btree (next_retry_at) WHERE (status = 'pending'::text);

CREATE INDEX dead_letter_event ON walpost.dead_letter USING hash (event_id);

CREATE INDEX dead_letter_key ON walpost.dead_letter USING btree (slot, sha256(key), life, position_lsn, position_ordinal) WHERE (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text]));

CREATE INDEX dead_letter_nameless ON walpost.dead_letter USING btree (outbox) WHERE ((event_id IS NULL) AND (order_by IS NULL) AND (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text])));

CREATE INDEX dead_letter_open ON walpost.dead_letter USING btree (slot, id) WHERE (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text]));

CREATE INDEX dead_letter_row ON walpost.dead_letter USING hash (order_by);

CREATE INDEX dead_letter_setup ON walpost.dead_letter USING btree (slot, topic, id) WHERE ((length(topic) <= 249) AND (error_class = 'setup'::text) AND (status = ANY (ARRAY['pending'::text, 'replaying'::text, 'held'::text, 'dead'::text])));

CREATE INDEX dead_letter_status ON walpost.dead_letter USING btree (slot, status, id);

CREATE INDEX inbox_old ON walpost.inbox USING btree (consumer, partition, processed_at);

CREATE UNIQUE INDEX meta_one ON walpost.meta USING btree ((true));

REVOKE ALL ON FUNCTION walpost.acted(letter walpost.dead_letter, verb text, detail jsonb) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.attached(partition oid) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.consumer_act(letter_id bigint, verb text, allowed text[], becomes text, detail jsonb) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.consumer_ignore(id bigint, reason text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.consumer_release(letter_id bigint) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.consumer_replay(id bigint) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit_bytes(aggregate_type text, aggregate_id text, event_type text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid, schema_version integer, aggregate_version bigint, occurred_at timestamp with time zone) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.horizon(outbox regclass, keep interval) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.ignore(id bigint, reason text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.published(outbox regclass, keep interval) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.refuse(id bigint, status text, held_behind bigint, acted_by text, acted timestamp with time zone, verb text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.replay(id bigint) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.resend(event_id text) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.seize(letter_id bigint, verb text, allowed text[]) FROM PUBLIC;

REVOKE ALL ON FUNCTION walpost.writer(row_xmin xid) FROM PUBLIC;

