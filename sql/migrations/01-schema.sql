-- Schema walpost: the state of each slot, written by `walpost init` and `walpost run`, dead letters with functions for operators,
-- and what consumers keep.
-- Every table has a primary key, so that a publication FOR ALL TABLES does not make updates fail.

CREATE TABLE walpost.meta (
  version integer PRIMARY KEY,
  -- The oldest version that a walpost may have been built for and still work with it; NULL: only this one. Migrations add to the schema; one
  -- that an older publisher would not survive sets it.
  readable_from integer
);
CREATE UNIQUE INDEX meta_one ON walpost.meta ((true));
COMMENT ON TABLE walpost.meta IS 'version of this schema, and which walpost can work with it; one row';

CREATE TABLE walpost.slot (
  slot text PRIMARY KEY,
  state text NOT NULL CHECK (state IN ('creating', 'ready')),
  -- The slot's cluster: distinguishes a copy of the database from the original.
  system_identifier text,
  database text,
  plugin text,
  -- The slot contains the rows committed after this position.
  consistent_point pg_catalog.pg_lsn,
  -- Fingerprint of the publication, to detect changes.
  publication jsonb,
  -- Incremented whenever the slot is created again, because positions may then repeat.
  life integer NOT NULL DEFAULT 1,
  -- Incremented by each publisher that takes over the slot.
  epoch bigint NOT NULL DEFAULT 0,
  confirmed_lsn pg_catalog.pg_lsn,
  committed_at timestamptz,
  reserved_lsn pg_catalog.pg_lsn,
  holder text,
  -- Why the publisher stands still until `walpost resume`: at, reason.
  halted jsonb,
  updated_at timestamptz NOT NULL DEFAULT pg_catalog.now()
);
COMMENT ON TABLE walpost.slot IS 'slots created by walpost init, with the position confirmed by walpost run';

CREATE TABLE walpost.timeline (
  slot text PRIMARY KEY,
  timeline integer NOT NULL
);
COMMENT ON TABLE walpost.timeline IS 'the timeline on which a slot was last read; a promoted standby has a different one';

CREATE TABLE walpost.mark (
  -- Every transaction older than xid has ended before lsn.
  lsn pg_catalog.pg_lsn PRIMARY KEY,
  xid pg_catalog.xid8 NOT NULL,
  at timestamptz NOT NULL,
  -- The last value of each sequence of an outbox table, by the sequence's oid.
  numbers jsonb,
  -- The transaction that wrote this row. After a dump and restore another one did, and xid means nothing.
  written_by pg_catalog.xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id()
);
COMMENT ON TABLE walpost.mark IS 'WAL positions with the oldest transaction open there; show which rows of the table precede a lost position';

CREATE TABLE walpost.passed (
  slot text NOT NULL,
  life integer NOT NULL,
  at timestamptz NOT NULL,
  -- Everything that committed below it was published or became a dead letter by then.
  lsn pg_catalog.pg_lsn NOT NULL,
  PRIMARY KEY (slot, at)
);
COMMENT ON TABLE walpost.passed IS 'where each slot stood when; shows which rows were published for how long';

CREATE TABLE walpost.covered (
  slot text NOT NULL,
  -- The outbox table, with its schema.
  outbox text NOT NULL,
  -- Rows of older transactions may have been there before the slot: then it does not bring them. 0: it has all rows.
  since_xid pg_catalog.xid8 NOT NULL,
  -- The highest order_by at that time: an UPDATE or ALTER TABLE gives a row another transaction, but not another number. Empty: there was no row; NULL: not known.
  above text,
  PRIMARY KEY (slot, outbox)
);
COMMENT ON TABLE walpost.covered IS 'from which transaction on each slot brings the rows of an outbox table';

CREATE TABLE walpost.cleanup (
  outbox text PRIMARY KEY,
  -- No row with a lower order_by was left to be removed.
  low text,
  -- The highest order_by that was removed, where it is a number.
  removed_to bigint,
  -- When the whole table was last looked through.
  swept_at timestamptz,
  last_at timestamptz,
  removed_rows bigint NOT NULL DEFAULT 0
);
COMMENT ON TABLE walpost.cleanup IS 'how far walpost cleanup is with each outbox table';

CREATE TABLE walpost.backfill (
  slot text NOT NULL,
  -- The outbox table, with its schema.
  outbox text NOT NULL,
  reason text NOT NULL CHECK (reason IN ('backfill', 'recover')),
  -- Begins with the first row that a transaction from this number on wrote, or that has this time or a later one; both NULL: with the first row.
  since_xid pg_catalog.xid8,
  since_time timestamptz,
  -- Transactions below this number may have committed before the slot was created and not be visible yet.
  open_below pg_catalog.xid8,
  requested_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
  -- Values of order_by of the first row and of the last one that is read; what comes behind it comes from the slot.
  first text,
  last text,
  -- The last row that is done: order_by, then what tells rows with the same value apart.
  reached jsonb,
  rows_sent bigint NOT NULL DEFAULT 0,
  rows_left bigint,
  -- Where the WAL ended when the table was read to its end; NULL: it was not.
  read_to pg_catalog.pg_lsn,
  PRIMARY KEY (slot, outbox)
);
COMMENT ON TABLE walpost.backfill IS 'rows of the outbox tables that walpost run publishes before it reads the slot, as walpost init or walpost recover requested';

CREATE TABLE walpost.dead_letter (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  slot text NOT NULL,
  -- The outbox table, with its schema.
  outbox text NOT NULL,
  event_id text,
  -- NULL for an event that an operator resends.
  position_lsn pg_catalog.pg_lsn,
  position_ordinal integer,
  committed_at timestamptz,
  -- Empty if the row gives no valid topic.
  topic text NOT NULL DEFAULT '',
  partition integer,
  key bytea,
  -- [name, text | null | {"base64": text}] each, in the record's order.
  headers jsonb,
  -- The record's timestamp, in milliseconds since 1970.
  record_ms bigint,
  payload bytea,
  -- The columns of a row that could not be mapped to a record: name to text or null. A value of more than 1 MiB is in payload.
  raw jsonb,
  status text NOT NULL CHECK (status IN ('pending', 'replaying', 'held', 'dead', 'resolved', 'ignored')),
  error_class text,
  error_code text,
  error_text text,
  -- Number of attempts to publish this dead letter.
  attempts integer NOT NULL DEFAULT 0,
  first_failed_at timestamptz,
  last_failed_at timestamptz,
  -- Time of the next automatic retry of a pending dead letter.
  next_retry_at timestamptz,
  -- The dead letter that a held one waits for.
  held_behind bigint,
  acted_by text,
  acted_at timestamptz,
  life integer,
  -- The row's value of the column order_by.
  order_by text,
  UNIQUE (slot, life, position_lsn, position_ordinal)
);
COMMENT ON TABLE walpost.dead_letter IS 'events that could not be published yet; walpost.replay(id), walpost.ignore(id, reason), walpost.resend(event_id) act on them';
COMMENT ON COLUMN walpost.dead_letter.life IS 'life of the slot: positions may repeat in another life';

-- An index entry is at most 2,704 bytes long; keys, event ids and topic names may be longer.
CREATE INDEX dead_letter_event ON walpost.dead_letter USING hash (event_id);
-- The dead letters of a key in their order.
CREATE INDEX dead_letter_key ON walpost.dead_letter (slot, pg_catalog.sha256(key), life, position_lsn, position_ordinal)
  WHERE status IN ('pending', 'replaying', 'held', 'dead');
-- Dead letters are read in pages by id, so that the time of a statement does not grow with their number.
CREATE INDEX dead_letter_open ON walpost.dead_letter (slot, id) WHERE status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX dead_letter_due ON walpost.dead_letter (next_retry_at) WHERE status = 'pending';
CREATE INDEX dead_letter_row ON walpost.dead_letter USING hash (order_by);
CREATE INDEX dead_letter_nameless ON walpost.dead_letter (outbox)
  WHERE event_id IS NULL AND order_by IS NULL AND status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX dead_letter_status ON walpost.dead_letter (slot, status, id);
-- Kafka accepts topic names up to this length.
CREATE INDEX dead_letter_setup ON walpost.dead_letter (slot, topic, id)
  WHERE pg_catalog.length(topic) <= 249 AND error_class = 'setup' AND status IN ('pending', 'replaying', 'held', 'dead');

CREATE TABLE walpost.audit_log (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  who text NOT NULL DEFAULT session_user,
  verb text NOT NULL,
  dead_letter_id bigint,
  event_id text,
  detail jsonb
);
COMMENT ON TABLE walpost.audit_log IS 'actions of operators';

-- Raises the error for a refused action, with the status of the dead letter and the last action on it. The detail has the same as JSON.
CREATE FUNCTION walpost.refuse(id bigint, status text, held_behind bigint, acted_by text, acted timestamptz, verb text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  acted_at text := to_char(acted AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"');
BEGIN
  RAISE EXCEPTION USING ERRCODE = 'P0001',
    MESSAGE = format('dead letter %s cannot be %s: it is %s%s%s', id, verb, status,
      CASE WHEN status = 'held' AND held_behind IS NOT NULL THEN format(' and waits behind %s', held_behind) ELSE '' END,
      CASE WHEN acted_by IS NOT NULL THEN format(' (by %s at %s)', acted_by, acted_at) ELSE '' END),
    DETAIL = json_build_object('id', id, 'status', status, 'held_behind', held_behind, 'acted_by', acted_by, 'acted_at', acted_at);
END $$;

-- Locks the dead letter if its status allows the action. Of two concurrent actions the second waits, then fails with the status that the
-- first one set. If setting walpost.slot names a slot, dead letters of others are not found.
CREATE FUNCTION walpost.seize(letter_id bigint, verb text, allowed text[]) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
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

-- Logs the action and notifies the publisher, which then reads the dead letter. The message itself has no effect.
CREATE FUNCTION walpost.acted(letter walpost.dead_letter, verb text, detail jsonb) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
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

CREATE FUNCTION walpost.replay(id bigint) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
BEGIN
  PERFORM walpost.seize(replay.id, 'replayed', ARRAY['pending', 'dead']);
  UPDATE walpost.dead_letter d SET status = 'replaying', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = replay.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'replay', NULL);
  RETURN l.status;
END $$;
COMMENT ON FUNCTION walpost.replay(bigint) IS 'publishes a dead letter with status pending or dead again; returns its new status';

-- Also accepts a dead letter that has been replaying for a minute: no publisher runs, or its partition accepts no records. If it arrives
-- later, it stays ignored.
CREATE FUNCTION walpost.ignore(id bigint, reason text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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
COMMENT ON FUNCTION walpost.ignore(bigint, text) IS 'ignores a dead letter with status pending, dead or held, for a reason; returns its new status';

-- Setting walpost.outbox names the event's table, because several tables may use the same id.
CREATE FUNCTION walpost.resend(event_id text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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
COMMENT ON FUNCTION walpost.resend(text) IS 'publishes an event once more, from its dead letter or the outbox table; returns the status of the new dead letter';

-- Events without a table, written only to the WAL as messages with prefix walpost. They are published if an [[outbox]] has messages = true.

-- Writes one line of JSON, then the payload's bytes. Values have the format in which the publisher receives those of a row.
CREATE FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid,
  schema_version integer, aggregate_version bigint, occurred_at timestamptz) RETURNS uuid
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO' AS $$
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

-- SECURITY DEFINER: the right to write messages directly (by default of all roles) can then be limited to the owner of these functions.
CREATE FUNCTION walpost.emit(aggregate_type text, aggregate_id text, event_type text, payload jsonb, headers jsonb DEFAULT NULL, event_id uuid DEFAULT NULL,
  schema_version integer DEFAULT 1, aggregate_version bigint DEFAULT NULL, occurred_at timestamptz DEFAULT now()) RETURNS uuid
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT walpost.emit_event(aggregate_type, aggregate_id, event_type, 'json',
    convert_to(payload::text, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END), headers, event_id, schema_version,
    aggregate_version, occurred_at)
$$;
COMMENT ON FUNCTION walpost.emit IS 'publishes an event with this transaction, without a row; returns its id';

CREATE FUNCTION walpost.emit_bytes(aggregate_type text, aggregate_id text, event_type text, payload bytea, headers jsonb DEFAULT NULL, event_id uuid DEFAULT NULL,
  schema_version integer DEFAULT 1, aggregate_version bigint DEFAULT NULL, occurred_at timestamptz DEFAULT now()) RETURNS uuid
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT walpost.emit_event(aggregate_type, aggregate_id, event_type, 'bytes', payload, headers, event_id, schema_version, aggregate_version, occurred_at)
$$;
COMMENT ON FUNCTION walpost.emit_bytes IS 'publishes an event of any bytes with this transaction, without a row; returns its id';

-- Which rows of an outbox table may be removed. `walpost cleanup` and jobs of your own ask the same.

-- A row has the last 32 bits of the number; none is newer than the next one.
CREATE FUNCTION walpost.writer(row_xmin xid) RETURNS xid8
LANGUAGE sql STABLE AS $$
  SELECT (pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint
    - ((pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint - row_xmin::text::bigint) & 4294967295))::text::pg_catalog.xid8
$$;
COMMENT ON FUNCTION walpost.writer IS 'the transaction that wrote a row, by the row''s xmin';

-- What a table held before it became a partition was not published.
CREATE FUNCTION walpost.attached(partition oid) RETURNS xid8
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT (walpost.writer(i.xmin)::text::bigint + 1)::text::xid8 FROM pg_inherits i WHERE i.inhrelid = attached.partition
$$;
COMMENT ON FUNCTION walpost.attached IS 'the first transaction whose rows of a partition were published; NULL of other tables';

-- Where each slot of a table, or of the table that a partition belongs to, stood that long ago. Without a position nothing may be removed: the slot
-- is lost, is about to publish rows of the table again, or did not yet exist.
CREATE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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
$$;
COMMENT ON FUNCTION walpost.horizon IS 'where each slot of an outbox table stood that long ago; NULL: no row may be removed';

-- No row: nothing may be removed.
CREATE FUNCTION walpost.published(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (after xid8, before xid8)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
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
COMMENT ON FUNCTION walpost.published IS 'transactions whose rows of an outbox table were published that long ago: after <= walpost.writer(xmin) < before';

CREATE VIEW walpost.open_event AS
  SELECT c.outbox, d.event_id FROM walpost.dead_letter d JOIN (SELECT DISTINCT outbox FROM walpost.covered) c ON d.outbox IN (c.outbox, '')
  WHERE d.event_id IS NOT NULL AND d.status IN ('pending', 'replaying', 'held', 'dead');
COMMENT ON VIEW walpost.open_event IS 'events of each outbox table that are not published yet because of a dead letter; their rows stay';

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

REVOKE ALL ON ALL TABLES IN SCHEMA walpost FROM PUBLIC;
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA walpost FROM PUBLIC;
