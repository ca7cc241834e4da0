-- Schema walpost, version 12. scripts/schema-sql generates this file from sql/migrations.
--
-- It is for reading. To create or upgrade the schema, run `walpost init`, or the SQL of `walpost init --print-sql --as schema`.
-- `init` also writes the row of walpost.meta, and from PostgreSQL 15 on creates an unlogged sequence for each slot.
-- The glossary in docs/internals/architecture.md explains terms such as epoch, life and horizon.
-- To learn when a row of an outbox table may be deleted, begin at the section "Clean-up: the proof".
-- Every table has a primary key, so that a publication FOR ALL TABLES does not make updates fail.

-- A function may call one that is defined further down.
SET check_function_bodies = off;

CREATE SCHEMA walpost;

--
-- Tables
--

CREATE TABLE walpost.meta (
  version integer PRIMARY KEY,
  -- The oldest version that a walpost may have been built for and still work with it; NULL: only this one. Migrations add to the schema; one
  -- that an older publisher would not survive sets it.
  -- The default also holds for a new schema, and for one that was restored without its rows.
  readable_from integer DEFAULT 11
);
COMMENT ON TABLE walpost.meta IS 'version of this schema, and which walpost can work with it; one row';
CREATE UNIQUE INDEX meta_one ON walpost.meta ((true));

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
  updated_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  quiet_key uuid NOT NULL DEFAULT pg_catalog.gen_random_uuid(),
  noted_in text,
  noted_epoch bigint,
  noted_timeline integer,
  outboxes jsonb,
  takes_messages boolean,
  turn bigint,
  init_options text,
  group_name text NOT NULL DEFAULT '',
  database_oid oid,
  published_before timestamptz,
  streamed_xid bigint,
  streamed_epoch bigint,
  repeats_to pg_catalog.pg_lsn,
  once_epochs bigint,
  last_once_epoch bigint,
  init_takes_messages boolean,
  publication_name text
);
COMMENT ON TABLE walpost.slot IS 'slots created by walpost init, with the position confirmed by walpost run';
COMMENT ON COLUMN walpost.slot.quiet_key IS 'tells a message of walpost.quiet from one that another role wrote; a role that can read it can make its transactions quiet';
COMMENT ON COLUMN walpost.slot.noted_in IS 'the unlogged sequence that has the settled position; a slot beyond it was moved by another program';
COMMENT ON COLUMN walpost.slot.noted_epoch IS 'the sequence counts only in this epoch, because recover and skip raise the epoch without setting it';
COMMENT ON COLUMN walpost.slot.noted_timeline IS 'the sequence counts only on this timeline, because a promotion can leave it unreadable';
COMMENT ON COLUMN walpost.slot.outboxes IS 'the names of the tables that the slot publishes, by their oids';
COMMENT ON COLUMN walpost.slot.takes_messages IS 'whether its last publisher published the events of walpost.emit';
COMMENT ON COLUMN walpost.slot.turn IS 'rises with each hand-over between numbers of shards; the number with the highest one publishes the table';
COMMENT ON COLUMN walpost.slot.init_options IS 'the options of walpost init that chose where the slot begins; its other shards need the same';
COMMENT ON COLUMN walpost.slot.group_name IS 'postgres.group; slots of a table exclude and continue each other only within a group';
COMMENT ON COLUMN walpost.slot.database_oid IS 'positions and oids count only in this database of the cluster; 0: the row was restored from a dump';
COMMENT ON COLUMN walpost.slot.published_before IS 'what the restored marks showed: transactions that first wrote before this time were published';
COMMENT ON COLUMN walpost.slot.streamed_xid IS 'older transactions had ended when a check found the publication unchanged, so the stream lacks none of their rows';
COMMENT ON COLUMN walpost.slot.streamed_epoch IS 'streamed_xid counts only in this epoch';
COMMENT ON COLUMN walpost.slot.repeats_to IS 'up to here the stream may bring events that have a dead letter of an earlier generation';
COMMENT ON COLUMN walpost.slot.once_epochs IS 'take-overs with guarantee = "exactly-once"; any other rise of the epoch ends the trust in earlier receipts';
COMMENT ON COLUMN walpost.slot.last_once_epoch IS 'the epoch that the last of those take-overs began';
COMMENT ON COLUMN walpost.slot.init_takes_messages IS 'whether walpost init had messages = true for the new slot; counts until a publisher sets takes_messages';
COMMENT ON COLUMN walpost.slot.publication_name IS 'the name that the publication had when it was last accepted; the slot is decoded by that name';

CREATE TABLE walpost.timeline (
  slot text PRIMARY KEY,
  timeline integer NOT NULL,
  hosts text[],
  auto_recoveries jsonb,
  -- A record without header wal_timeline is of timeline 1 only if a release that knows the header has sent it.
  cluster text,
  cluster_since timestamptz,
  taken_on integer,
  taken_since timestamptz,
  restores jsonb,
  first_restart_lsn pg_catalog.pg_lsn,
  stale_until pg_catalog.pg_lsn,
  undecodable_after pg_catalog.pg_lsn
);
COMMENT ON TABLE walpost.timeline IS 'the timeline on which a slot was last read; a promoted standby has a different one';
COMMENT ON COLUMN walpost.timeline.hosts IS 'the hosts of postgres.url at the last take-over; a promoted copy of the database has others';
COMMENT ON COLUMN walpost.timeline.auto_recoveries IS 'the last automatic recoveries, newest first, each with its time, its cause and the epoch of its last attempt';
COMMENT ON COLUMN walpost.timeline.cluster IS 'the system identifier at the last take-over by a publisher that sends header wal_timeline';
COMMENT ON COLUMN walpost.timeline.cluster_since IS 'the first such take-over on that cluster; an audit calls no older record undone';
COMMENT ON COLUMN walpost.timeline.taken_on IS 'the timeline of the last such take-over; unlike column timeline, a recovery does not change it';
COMMENT ON COLUMN walpost.timeline.taken_since IS 'the first such take-over on that timeline';
COMMENT ON COLUMN walpost.timeline.restores IS 'the last starts of the server after which the slot was missing on the same timeline; audit finds undone events by them';
COMMENT ON COLUMN walpost.timeline.first_restart_lsn IS 'the restart_lsn of the slot when it became ready; a slot with a lower one is stale';
COMMENT ON COLUMN walpost.timeline.stale_until IS 'the end of the WAL at the first take-over after a promotion';
COMMENT ON COLUMN walpost.timeline.undecodable_after IS 'the position at which the server has failed to decode that slot';

CREATE TABLE walpost.mark (
  -- Every transaction older than xid has ended before lsn.
  lsn pg_catalog.pg_lsn PRIMARY KEY,
  xid pg_catalog.xid8 NOT NULL,
  at timestamptz NOT NULL,
  -- The last value of each sequence of an outbox table, by the sequence's oid.
  numbers jsonb,
  -- The transaction that wrote this row. After a dump and restore another one did, and xid means nothing.
  written_by pg_catalog.xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(),
  uneven_sequences bigint[],
  counters jsonb,
  takers text[]
);
COMMENT ON TABLE walpost.mark IS 'WAL positions with the oldest transaction open there; show which rows of the table precede a lost position';
COMMENT ON COLUMN walpost.mark.uneven_sequences IS 'the sequences of the outbox tables that had a cache, or did not count by one; NULL: not known';
COMMENT ON COLUMN walpost.mark.counters IS 'the server''s statistics of the outbox tables, and the timeline; NULL: not known';
COMMENT ON COLUMN walpost.mark.takers IS 'the open transactions that had taken a number of those sequences, by their virtual ids; NULL: not known';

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
  order_by text,
  PRIMARY KEY (slot, outbox)
);
COMMENT ON TABLE walpost.covered IS 'from which transaction on each slot brings the rows of an outbox table';
COMMENT ON COLUMN walpost.covered.order_by IS 'the column that above is a value of; NULL: not recorded';

CREATE TABLE walpost.cleanup (
  outbox text PRIMARY KEY,
  -- No row with a lower order_by was left to be removed.
  low text,
  -- The highest order_by that was removed, where it is a number.
  removed_to bigint,
  -- When the whole table was last looked through.
  swept_at timestamptz,
  last_at timestamptz,
  removed_rows bigint NOT NULL DEFAULT 0,
  order_by text,
  succeeded_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  has_updates boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE walpost.cleanup IS 'how far walpost cleanup is with each outbox table';
COMMENT ON COLUMN walpost.cleanup.order_by IS 'the column that low and removed_to are values of; NULL: not recorded';
COMMENT ON COLUMN walpost.cleanup.succeeded_at IS 'when the last pass ended that was complete and not held back; before the first one, when this row was made';
COMMENT ON COLUMN walpost.cleanup.has_updates IS 'the statistics have shown an UPDATE of the table; they are lost in a crash, and this is not';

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
  is_chosen boolean NOT NULL DEFAULT false,
  reads_again boolean NOT NULL DEFAULT false,
  doubts jsonb,
  floor jsonb,
  search jsonb,
  later_check jsonb,
  PRIMARY KEY (slot, outbox)
);
COMMENT ON TABLE walpost.backfill IS 'rows of the outbox tables that walpost run publishes before it reads the slot, as walpost init or walpost recover requested';
COMMENT ON COLUMN walpost.backfill.is_chosen IS 'an operator chose the rows, so they may be of any age; otherwise they are those of a gap';
COMMENT ON COLUMN walpost.backfill.reads_again IS 'the slot may lack rows, so the table is read once more when the slot has passed read_to';
COMMENT ON COLUMN walpost.backfill.doubts IS 'which of its rows may never have been events, and the answer of an operator; NULL: all are published';
COMMENT ON COLUMN walpost.backfill.floor IS 'the search for the first row can begin above this number of order_by; NULL: it begins at the lowest row';
COMMENT ON COLUMN walpost.backfill.search IS 'how far the search for the first row has come';
COMMENT ON COLUMN walpost.backfill.later_check IS 'rows below a floor are still to be checked, or may be unpublished; clean-up waits until it is NULL';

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
  former_group text,
  source_row jsonb,
  mapped_by bigint,
  former_topic text,
  former_key bytea,
  -- A setting, like walpost.outbox, so that the privilege on walpost.resend covers it.
  from_table boolean DEFAULT nullif(pg_catalog.current_setting('walpost.from_table', true), '')::boolean,
  error_summary text,
  UNIQUE (slot, life, position_lsn, position_ordinal)
);
COMMENT ON TABLE walpost.dead_letter IS 'events that could not be published yet; walpost.replay(id), walpost.ignore(id, reason), walpost.resend(event_id) act on them';
COMMENT ON COLUMN walpost.dead_letter.life IS 'life of the slot: positions may repeat in another life';
COMMENT ON COLUMN walpost.dead_letter.former_group IS 'the group of its slot when that was uninstalled; NULL: the empty one';
COMMENT ON COLUMN walpost.dead_letter.source_row IS 'the types and order of the row''s columns, and their values unless raw has them';
COMMENT ON COLUMN walpost.dead_letter.mapped_by IS 'a hash of the table''s settings; NULL if the dead letter is not known to follow them';
COMMENT ON COLUMN walpost.dead_letter.former_topic IS 'the topic before the mapping changed';
COMMENT ON COLUMN walpost.dead_letter.former_key IS 'the key before the mapping changed';
COMMENT ON COLUMN walpost.dead_letter.from_table IS 'whether a resend publishes the row in the outbox table, and never a stored copy';
COMMENT ON COLUMN walpost.dead_letter.error_summary IS 'error_text without what it quotes of the event; NULL: all of it is private';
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
-- An event is ignored for its table, so a publisher also reads those of other slots.
CREATE INDEX dead_letter_ignored ON walpost.dead_letter (id) WHERE status = 'ignored';
-- A dead letter that cannot follow the mapping keeps its place among those of its former key. Both indexes are usually empty.
CREATE INDEX dead_letter_stranded ON walpost.dead_letter (slot, pg_catalog.sha256(coalesce(former_key, key)), life, position_lsn, position_ordinal)
  WHERE mapped_by IS NULL AND status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX dead_letter_former ON walpost.dead_letter (slot, pg_catalog.sha256(former_key), life, position_lsn, position_ordinal)
  WHERE former_key IS NOT NULL AND status IN ('pending', 'replaying', 'held', 'dead');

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
  writes_table boolean NOT NULL DEFAULT false,
  rewound_from bigint,
  rewound_to timestamptz,
  first_offset bigint,
  PRIMARY KEY (consumer, partition)
  -- Under an old snapshot, a row that leaves its full page checks all its earlier index entries. With few rows in a page,
  -- each leaves it far less often.
) WITH (fillfactor = 10);
COMMENT ON TABLE walpost.consumer_position IS 'how far walpost consume is with each partition of a topic';
COMMENT ON COLUMN walpost.consumer_position.writes_table IS 'true in any row of a consumer: its handler is table, so the inbox lacks its events';
COMMENT ON COLUMN walpost.consumer_position.rewound_from IS 'the highest position before a walpost rewind; events below it are applied even if they are older than the inbox';
COMMENT ON COLUMN walpost.consumer_position.rewound_to IS 'the time that the rewind went back to; NULL: earliest, or there was no rewind';
COMMENT ON COLUMN walpost.consumer_position.first_offset IS 'the lowest offset at which the consumer has begun to read; an audit calls no earlier record missing. NULL: not known';

CREATE TABLE walpost.inbox (
  consumer text NOT NULL,
  event_id text NOT NULL,
  partition integer NOT NULL,
  "offset" bigint NOT NULL,
  -- When the event occurred.
  record_at timestamptz NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  key_hash integer,
  scope text,
  PRIMARY KEY (consumer, event_id)
);
COMMENT ON TABLE walpost.inbox IS 'events that walpost consume has applied or made dead letters of; a repeated one is passed over';
COMMENT ON COLUMN walpost.inbox.key_hash IS 'of the record''s key, to tell another event with this id from a repeat; NULL: no key, or not known';
COMMENT ON COLUMN walpost.inbox.scope IS 'the event''s aggregate type, or in a queue otherwise its topic; NULL: not known, so it matches any';
CREATE INDEX inbox_old ON walpost.inbox (consumer, partition, processed_at);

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
  halt_reason text,
  scope text,
  shared_id text,
  version bigint,
  is_accepted boolean NOT NULL DEFAULT false,
  error_summary text,
  is_emptied boolean NOT NULL DEFAULT false,
  emptied_key_hash integer,
  holds_key boolean NOT NULL DEFAULT true,
  has_delete_type boolean NOT NULL DEFAULT false,
  may_lack_version boolean NOT NULL DEFAULT false,
  UNIQUE (consumer, event_id)
);
COMMENT ON TABLE walpost.consumer_dead_letter IS 'events that could not be applied yet; walpost.consumer_replay(id) and walpost.consumer_ignore(id, reason) act on them';
COMMENT ON COLUMN walpost.consumer_dead_letter.halt_reason IS 'dead_letters.guard stopped the consumer here; it does not start until this dead letter is replayed or ignored';
COMMENT ON COLUMN walpost.consumer_dead_letter.scope IS 'as in walpost.inbox; a dead letter holds its key only in this scope';
COMMENT ON COLUMN walpost.consumer_dead_letter.shared_id IS 'the id that the handler gets, if another event had it first and event_id has a suffix';
COMMENT ON COLUMN walpost.consumer_dead_letter.version IS 'the event''s version, or that of the tombstone that hides it; dead letters with code version_gap are applied in this order';
COMMENT ON COLUMN walpost.consumer_dead_letter.is_accepted IS 'an operator has replayed it although its version is out of order';
COMMENT ON COLUMN walpost.consumer_dead_letter.error_summary IS 'error_text without what it quotes of the event; NULL: all of it is private';
COMMENT ON COLUMN walpost.consumer_dead_letter.is_emptied IS 'it is ignored, and has lost its key, headers and value; it stays so that its event is never applied';
COMMENT ON COLUMN walpost.consumer_dead_letter.emptied_key_hash IS 'the hash of the key that it had, as in walpost.inbox';
COMMENT ON COLUMN walpost.consumer_dead_letter.may_lack_version IS 'it is a tombstone without a version, and an operator has replayed it';
COMMENT ON COLUMN walpost.consumer_dead_letter.holds_key IS 'false: later events of its key pass it, because versions order them';
COMMENT ON COLUMN walpost.consumer_dead_letter.has_delete_type IS 'its type is in consumer.delete_types, so it acts as a tombstone';
-- The dead letters of a key in their order. A key may be longer than an index entry.
CREATE INDEX consumer_dead_letter_key ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX consumer_dead_letter_open ON walpost.consumer_dead_letter (consumer, partition, id)
  WHERE status IN ('pending', 'replaying');
-- One missing event can leave very many with code version_gap, and no statement may read them all.
CREATE INDEX consumer_dead_letter_gap ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), version, id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND error_code = 'version_gap';
CREATE INDEX consumer_dead_letter_due ON walpost.consumer_dead_letter (consumer, partition, id)
  WHERE status IN ('pending', 'replaying') AND (status = 'replaying' OR next_retry_at IS NOT NULL);
CREATE INDEX consumer_dead_letter_holding ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND error_code IS DISTINCT FROM 'version_gap' AND holds_key;
CREATE INDEX consumer_dead_letter_passed ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), version)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND NOT holds_key;

CREATE TABLE walpost.covered_partition (
  partition oid PRIMARY KEY,
  -- The result of walpost.attached. It changes if the partition is attached again, and this row is then void.
  attached pg_catalog.xid8 NOT NULL,
  -- As in walpost.covered. 0: the rows that the partition held were published from the table, or given up.
  since_xid pg_catalog.xid8 NOT NULL,
  above text,
  order_by text
);
COMMENT ON TABLE walpost.covered_partition IS 'which rows each partition may have held before it was attached; the stream does not contain them';

CREATE TABLE walpost.idempotency_key (
  scope text NOT NULL,
  key text NOT NULL,
  request_sha256 bytea NOT NULL,
  status integer,
  answer text,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (scope, key)
);
COMMENT ON TABLE walpost.idempotency_key IS 'the answers of finished requests; see walpost.idempotency_begin';
COMMENT ON COLUMN walpost.idempotency_key.status IS 'NULL until walpost.idempotency_finish, which comes before the commit';
CREATE INDEX ON walpost.idempotency_key (expires_at);

CREATE TABLE walpost.consumer_version (
  consumer text NOT NULL,
  -- A key may be longer than an index entry.
  key_sha256 bytea NOT NULL,
  version bigint,
  applied_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  scope text,
  tombstone_version bigint,
  tombstone_position text,
  tombstone_timeline bigint,
  PRIMARY KEY (consumer, key_sha256)
);
COMMENT ON TABLE walpost.consumer_version IS 'the highest version that walpost consume has applied of each key, or with handler table that of its last tombstone';
COMMENT ON COLUMN walpost.consumer_version.version IS 'NULL: none was applied yet; the row exists to be locked';
COMMENT ON COLUMN walpost.consumer_version.scope IS 'the aggregate type that uses the row of a plain key; NULL: any';
COMMENT ON COLUMN walpost.consumer_version.tombstone_version IS 'that of the last tombstone of the key; handler table has it in column version';
COMMENT ON COLUMN walpost.consumer_version.tombstone_position IS 'its header wal_position; a later event with no higher version becomes a dead letter';
COMMENT ON COLUMN walpost.consumer_version.tombstone_timeline IS 'its header wal_timeline, or 1';
CREATE INDEX consumer_version_old ON walpost.consumer_version (consumer, applied_at);

CREATE TABLE walpost.consumer_first_start (
  consumer text PRIMARY KEY,
  -- The brokers and the topic. A start with others is a new first start.
  source text NOT NULL,
  started_at timestamptz NOT NULL,
  topic_was_missing boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE walpost.consumer_first_start IS 'consumers with from = "latest" that were started, and have no positions yet';

-- Not columns of walpost.consumer_position, whose row is locked for as long as a function runs.
CREATE TABLE walpost.consumer_subscription (
  consumer text PRIMARY KEY,
  -- The queue may have this many messages that were returned to it.
  prefetch integer NOT NULL,
  -- Subscriptions that got messages while the position stood at next_offset.
  attempts integer NOT NULL,
  next_offset bigint NOT NULL
);
COMMENT ON TABLE walpost.consumer_subscription IS 'the last subscription of walpost consume to each RabbitMQ queue';

CREATE TABLE walpost.consumer_scope (
  consumer text PRIMARY KEY,
  plain_scope text
);
COMMENT ON TABLE walpost.consumer_scope IS 'for handler http: the scope whose event ids are sent without a suffix; a change would change Idempotency-Keys. For handler table: the one scope that it takes';
COMMENT ON COLUMN walpost.consumer_scope.plain_scope IS 'NULL: none, because several scopes had used plain ids before this row was written';

-- A publisher updates walpost.slot every few seconds, so under an old snapshot each read of it walks thousands of row versions.
CREATE TABLE walpost.message_setting (
  slot text PRIMARY KEY,
  -- NULL: not known.
  takes_messages boolean
);
COMMENT ON TABLE walpost.message_setting IS 'whether each slot takes the events of walpost.emit; a trigger copies it from walpost.slot when it changes';

-- An entry names one row by the texts of its order_by and its event id. Each row here is a batch of entries.
CREATE TABLE walpost.to_mark (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  -- The outbox table, with its schema.
  outbox text NOT NULL,
  -- The two columns that the entries have the values of. Without a column of event ids, the second is empty.
  order_column text NOT NULL,
  id_column text NOT NULL,
  -- The number of entries, and their values. An empty text stands for NULL.
  entries integer NOT NULL,
  order_values text[] NOT NULL,
  event_ids text[] NOT NULL,
  -- The rows of the entries were written by older transactions than this one.
  stored_by bigint NOT NULL DEFAULT pg_catalog.pg_current_xact_id()::text::bigint,
  stored_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  due_at timestamptz NOT NULL DEFAULT pg_catalog.now()
  -- Truncation would lock the table against the publisher, which cannot wait.
) WITH (vacuum_truncate = false);
COMMENT ON TABLE walpost.to_mark IS 'rows that a publisher has delivered, or stored as dead letters, and that are still to be marked as sent';
CREATE INDEX to_mark_due ON walpost.to_mark (outbox, due_at);

CREATE TABLE walpost.marking (
  slot text NOT NULL,
  outbox text NOT NULL,
  PRIMARY KEY (slot, outbox),
  FOREIGN KEY (slot, outbox) REFERENCES walpost.covered ON UPDATE CASCADE ON DELETE CASCADE
);
COMMENT ON TABLE walpost.marking IS 'the tables for which each slot stores entries in walpost.to_mark; init asks about the unsent rows of any other';

CREATE TABLE walpost.quiet_call (
  xid bigint NOT NULL,
  -- It keeps the transaction apart from one with the same id that a dump has brought from another cluster.
  began_at timestamptz NOT NULL,
  -- The relations that it had written before its first call. Its rows there may be events. Their cmin would tell, but the WAL lacks it.
  written_before oid[] NOT NULL,
  PRIMARY KEY (xid, began_at)
  -- Truncation would lock the table against the application.
) WITH (vacuum_truncate = false);
COMMENT ON TABLE walpost.quiet_call IS 'transactions that have called walpost.quiet; recover asks before it publishes their rows';

CREATE TABLE walpost.marked_by (
  xid bigint PRIMARY KEY,
  at timestamptz NOT NULL DEFAULT pg_catalog.now()
  -- Truncation would lock the table against the publisher, which cannot wait.
) WITH (vacuum_truncate = false);
COMMENT ON TABLE walpost.marked_by IS 'the transactions in which walpost has lately marked rows as sent; a row with such an xmin was delivered';

--
-- Views
--

CREATE VIEW walpost.open_event AS
  SELECT c.outbox, d.event_id FROM walpost.dead_letter d JOIN (SELECT DISTINCT outbox FROM walpost.covered) c ON d.outbox IN (c.outbox, '')
  WHERE d.event_id IS NOT NULL AND d.status IN ('pending', 'replaying', 'held', 'dead');
COMMENT ON VIEW walpost.open_event IS 'events of each outbox table that are not published yet because of a dead letter; their rows stay';

--
-- Types
--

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

CREATE TYPE walpost.bounds AS (
  partition oid,
  outbox text,
  -- Transaction numbers of 64 bits. The next one completes the 32 bits of a row's xmin.
  next_xid bigint,
  -- Rows of older transactions may precede the slot or the partition.
  since_xid bigint,
  -- Rows of older transactions are published, or dead letters. NULL: no row may be removed.
  published_xid bigint,
  -- The same, as of keep ago.
  old_xid bigint,
  -- The type of order_by, if it is a number or a time.
  order_type oid,
  -- Rows up to this order_by may precede the slot or the partition, whatever their xmin. NULL: none does. Infinity: any may.
  above numeric,
  -- Rows up to this order_by are older than keep, whatever their xmin.
  old_number numeric,
  -- The event ids and values of order_by of open dead letters, as keys; they spare most rows a look-up. NULL: there are too many.
  letter_keys jsonb
);
COMMENT ON TYPE walpost.bounds IS 'what walpost.proof passes to walpost.verdict; only partition is meant for your statements';

--
-- Functions
--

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
-- It also accepts an original that its resend has closed, because scripts resend and then ignore.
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
  -- The lock comes first, because the publisher may be closing it.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.id = ignore.id FOR UPDATE;
  IF l.status = 'ignored' AND l.position_lsn IS NOT NULL AND EXISTS (
      SELECT FROM (SELECT * FROM walpost.dead_letter d WHERE d.event_id = l.event_id OFFSET 0) r
      WHERE r.position_lsn IS NULL AND r.id > l.id AND r.slot = l.slot AND r.outbox IN (l.outbox, '') AND r.status = 'resolved') THEN
    allowed := allowed || 'ignored'::text;
  END IF;
  PERFORM walpost.seize(ignore.id, 'ignored', allowed);
  UPDATE walpost.dead_letter d SET status = 'ignored', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = ignore.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'ignore', jsonb_build_object('reason', reason));
  RETURN l.status;
END $$;
COMMENT ON FUNCTION walpost.ignore(bigint, text) IS 'ignores a dead letter with status pending, dead or held, for a reason; returns its new status';

-- Setting walpost.outbox names the event's table, because several tables may use the same id.
--
-- If the first dead letter of the original's key has an open resend, this one is held. The publisher releases the resends of a key
-- one by one, in the order of their originals. An earlier release leaves them held.
CREATE FUNCTION walpost.resend(event_id text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  original walpost.dead_letter%ROWTYPE;
  older walpost.dead_letter%ROWTYPE;
  slots text[];
  -- Without a table the publisher searches for the event, and refuses it if several tables have it.
  wanted text := nullif(current_setting('walpost.outbox', true), '');
  tables text[];
  first_id bigint;
  behind bigint;
BEGIN
  IF coalesce(resend.event_id, '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'resend needs an event id';
  END IF;
  SELECT array_agg(s.slot ORDER BY s.slot) INTO slots FROM walpost.slot s;
  IF current_setting('walpost.slot', true) = ANY (slots) THEN
    slots := ARRAY[current_setting('walpost.slot')];
  END IF;
  -- One at a time for each event, so that a concurrent call sees the dead letter of the first one. The server has room for only
  -- a few thousand advisory locks, so the original's row serves where there is one.
  SELECT * INTO original FROM walpost.dead_letter o WHERE o.id = (
    SELECT max(d.id) FROM (SELECT * FROM walpost.dead_letter e WHERE e.event_id = resend.event_id OFFSET 0) d
    WHERE d.slot = ANY (slots) AND d.position_lsn IS NOT NULL AND (wanted IS NULL OR d.outbox = wanted)) FOR UPDATE;
  IF NOT FOUND THEN
    PERFORM pg_advisory_xact_lock(hashtext('walpost.resend'), hashtext(resend.event_id));
  END IF;
  IF wanted IS NULL THEN
    SELECT array_agg(DISTINCT d.outbox ORDER BY d.outbox) INTO tables FROM walpost.dead_letter d
    WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.outbox <> '';
    IF cardinality(tables) > 1 THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('event %s is in several tables: %s; name one: SET walpost.outbox = %L',
        resend.event_id, array_to_string(tables, ', '), tables[1]);
    END IF;
  END IF;
  IF original.status IN ('pending', 'held', 'dead') THEN
    SELECT d.id INTO first_id FROM walpost.dead_letter d
    WHERE d.slot = original.slot AND sha256(d.key) = sha256(original.key) AND d.key = original.key AND d.topic = original.topic
      AND d.status IN ('pending', 'replaying', 'held', 'dead') AND d.position_lsn IS NOT NULL
    ORDER BY d.life, d.position_lsn, d.position_ordinal LIMIT 1;
    -- After a change of the mapping it can wait behind another key. A held original is itself the first if its own resend has failed.
    SELECT f.id INTO behind FROM walpost.dead_letter f
    WHERE f.id IN (first_id, original.held_behind) AND (f.id <> original.id OR f.status = 'held') AND EXISTS (
      SELECT FROM (SELECT * FROM walpost.dead_letter d WHERE d.event_id = f.event_id OFFSET 0) r
      WHERE r.position_lsn IS NULL AND r.id > f.id AND r.slot = f.slot AND r.outbox IN (f.outbox, '')
        AND r.status IN ('pending', 'replaying', 'held', 'dead'))
    ORDER BY f.life, f.position_lsn, f.position_ordinal LIMIT 1;
  END IF;
  -- Already being published, or waiting for an older event of its key that nobody has resent.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.status IN ('held', 'replaying')
    AND (wanted IS NULL OR d.outbox IN (wanted, '')) AND (behind IS NULL OR d.id <> original.id) ORDER BY d.status, d.id DESC LIMIT 1;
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
  INSERT INTO walpost.dead_letter AS d (slot, outbox, event_id, topic, status, held_behind, error_class, acted_by, acted_at)
  VALUES (older.slot, coalesce(wanted, ''), resend.event_id, coalesce(older.topic, ''), CASE WHEN behind IS NULL THEN 'replaying' ELSE 'held' END,
    nullif(behind, original.id), 'resend', session_user, clock_timestamp())
  RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'resend', NULL);
  RETURN l.status;
END $$;
COMMENT ON FUNCTION walpost.resend(text) IS 'publishes an event once more, from its dead letter or the outbox table; returns the status of the new dead letter';

-- Writes one line of JSON, then the payload's bytes. Values have the format in which the publisher receives those of a row.
CREATE FUNCTION walpost.emit_event(aggregate_type text, aggregate_id text, event_type text, payload_is text, payload bytea, headers jsonb, event_id uuid,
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

-- After a dead letter is closed, or has begun to wait for a version: the next one of its aggregate no longer waits.
-- Statistics from before an incident make the indexes of open dead letters look empty, and the planner would read them whole.
-- So each statement has either a key, or an id and no condition that such an index matches.
CREATE FUNCTION walpost.consumer_release(letter_id bigint) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
  closed record;
  following record;
  candidates bigint[];
BEGIN
  SELECT d.consumer, d.key, d.scope INTO closed FROM walpost.consumer_dead_letter d WHERE d.id = letter_id;
  SELECT o.id, o.scope INTO following FROM walpost.consumer_dead_letter o
  WHERE o.consumer = closed.consumer AND sha256(o.key) = sha256(closed.key) AND o.key = closed.key
    AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' AND o.holds_key AND coalesce(o.scope = closed.scope, true)
  ORDER BY o.id LIMIT 1;
  IF NOT FOUND THEN
    RETURN;
  END IF;
  candidates := ARRAY[following.id];
  -- One without a scope holds the key in every scope. Only this case reads all dead letters of the key.
  IF closed.scope IS DISTINCT FROM following.scope THEN
    candidates := ARRAY(WITH first AS (
        SELECT min(o.id) AS id, o.scope FROM walpost.consumer_dead_letter o
        WHERE o.consumer = closed.consumer AND sha256(o.key) = sha256(closed.key) AND o.key = closed.key
          AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' AND o.holds_key GROUP BY o.scope)
      SELECT n.id FROM first n WHERE NOT EXISTS (SELECT FROM first o WHERE o.id < n.id AND coalesce(o.scope = n.scope, true)));
  END IF;
  UPDATE walpost.consumer_dead_letter n SET status = 'replaying', replaying_since = clock_timestamp(), held_behind = NULL
  WHERE n.id = ANY (candidates) AND n.status IS NOT DISTINCT FROM 'held';
END $$;

CREATE FUNCTION walpost.consumer_act(letter_id bigint, verb text, allowed text[], becomes text, detail jsonb) RETURNS text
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
  -- Without its value, the event would be applied as a tombstone.
  IF l.is_emptied THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001',
      MESSAGE = format('dead letter %s cannot be replayed, because its content was removed: write a new event instead', l.id);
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

-- The replay of an event whose version is out of order accepts that, and the replay of an ignored one opens it again.
-- A selection limits this by setting walpost.replay_reach: 'open' refuses an ignored dead letter, and 'failed' also one that waits for a
-- decision. The caller cannot test that itself, because an operator has no privilege to lock the row.
-- Undoing an ignore accepts no gap: the event waits for its version again.
CREATE FUNCTION walpost.consumer_replay(id bigint) RETURNS text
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
  SELECT d.id, d.consumer, d.key, d.scope, d.version, d.error_code, d.status, d.is_accepted,
    d.value IS NULL OR d.has_delete_type AS is_tombstone INTO l
  FROM walpost.consumer_dead_letter d WHERE d.id = consumer_replay.id;
  IF reach = 'failed' AND (l.error_code IN ('older_than_inbox', 'reused_id', 'version_gap', 'version_late')
    OR l.error_code = 'no_version' AND l.is_tombstone) THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('dead letter %s has code %s: replay it by its id or its code', l.id, l.error_code);
  END IF;
  IF l.error_code = 'no_version' AND l.is_tombstone THEN
    UPDATE walpost.consumer_dead_letter d SET may_lack_version = true WHERE d.id = l.id;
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
COMMENT ON FUNCTION walpost.consumer_replay(bigint) IS 'applies a consumer''s dead letter with status pending, dead or ignored; returns its new status';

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

CREATE FUNCTION walpost.quiet() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  written regclass;
  locked oid[] := '{}';
BEGIN
  -- The publisher sends rows as they arrive, so the message cannot take back earlier ones.
  IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
    locked := ARRAY(SELECT l.relation FROM pg_locks l WHERE l.pid = pg_backend_pid() AND l.mode = 'RowExclusiveLock' AND l.relation IS NOT NULL);
    SELECT l.relation INTO written FROM unnest(locked) l (relation)
    WHERE pg_stat_get_xact_tuples_inserted(l.relation) > 0
      AND EXISTS (SELECT FROM walpost.slot s, (SELECT l.relation AS oid UNION SELECT relid FROM pg_partition_ancestors(l.relation)) t
        WHERE jsonb_path_exists(s.publication, '$.**.table ? (@ == $oid)', jsonb_build_object('oid', t.oid::bigint)))
    LIMIT 1;
  END IF;
  IF written IS NOT NULL THEN
    RAISE WARNING 'rows that this transaction inserted into % before its first call of walpost.quiet() are published', written
      USING HINT = 'If they must not be, roll back and call walpost.quiet() first.';
  END IF;
  -- Twice: the server orders a message by the LSN of its end and a row by that of its start. So a row that directly follows, in another
  -- subtransaction, may be sent first.
  PERFORM pg_logical_emit_message(true, 'walpost.quiet', s.quiet_key::text) FROM walpost.slot s, generate_series(1, 2) n ORDER BY n;
  -- The message is lost with the slot, and a backfill reads only tables. A statement that walpost has printed copies real events for one.
  IF current_setting('walpost.for_backfill', true) IS DISTINCT FROM 'on' THEN
    INSERT INTO walpost.quiet_call (xid, began_at, written_before) VALUES (pg_current_xact_id()::text::bigint, now(), locked) ON CONFLICT DO NOTHING;
  END IF;
END $$;
COMMENT ON FUNCTION walpost.quiet IS 'rows that this transaction inserts into outbox tables from now on are not published';

-- The key commits together with the request's effects, so a crash leaves both or neither, and no key needs a time-out.
-- Under SERIALIZABLE a sequential scan locks the whole table, so requests with different keys would fail each other.
CREATE FUNCTION walpost.idempotency_begin(key text, request text, scope text DEFAULT '', keep interval DEFAULT '24 hours',
  OUT state text, OUT status integer, OUT answer text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
#variable_conflict use_variable
DECLARE
  digest bytea := sha256(convert_to(coalesce(request, ''), getdatabaseencoding()));
  stored walpost.idempotency_key;
BEGIN
  IF coalesce(octet_length(key), 0) NOT BETWEEN 1 AND 255 THEN
    RAISE 'an idempotency key must have 1 to 255 bytes' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Refuse the request, or handle it without walpost.idempotency_begin.';
  END IF;
  IF coalesce(octet_length(scope) > 255, true) THEN
    RAISE 'the scope of an idempotency key must be text of at most 255 bytes' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Pass the id of the client, or leave the scope out.';
  END IF;
  IF coalesce(keep <= interval '0', true) THEN
    RAISE 'an idempotency key must be kept for some time' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Pass a positive interval as keep, or leave it out.';
  END IF;
  -- The first look takes no lock, so that repeats of a finished request do not see each other as running. The second one finds a request
  -- that committed between the first look and the lock.
  FOR look IN 1..2 LOOP
    SELECT * INTO stored FROM walpost.idempotency_key k WHERE (k.scope, k.key) = (scope, key) AND (k.expires_at > clock_timestamp() OR k.status IS NULL);
    IF FOUND THEN
      state := CASE WHEN stored.request_sha256 <> digest THEN 'conflict' WHEN stored.status IS NULL THEN 'running' ELSE 'done' END;
      IF state = 'done' THEN
        SELECT stored.status, stored.answer INTO status, answer;
      END IF;
      RETURN;
    END IF;
    IF look = 1 AND NOT pg_try_advisory_xact_lock(hashtextextended(ARRAY['walpost.idempotency', scope, key]::text, 0)) THEN
      state := 'running';
      RETURN;
    END IF;
  END LOOP;
  -- A conflict is an expired key. Above READ COMMITTED it can also be a row that the snapshot lacks, which is a serialization failure.
  INSERT INTO walpost.idempotency_key VALUES (scope, key, digest, NULL, NULL, clock_timestamp() + keep)
  ON CONFLICT ON CONSTRAINT idempotency_key_pkey DO UPDATE
    SET (request_sha256, status, answer, expires_at) = (excluded.request_sha256, NULL, NULL, excluded.expires_at);
  state := 'new';
END $$;
COMMENT ON FUNCTION walpost.idempotency_begin IS 'state new: handle the request and call walpost.idempotency_finish in this transaction; done: send status and answer; running: try later; conflict: the key belongs to another request';

CREATE FUNCTION walpost.idempotency_finish(key text, status integer, answer text, scope text DEFAULT '') RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
#variable_conflict use_variable
BEGIN
  IF status IS NULL THEN
    RAISE 'the status of an answer must not be NULL' USING ERRCODE = 'invalid_parameter_value', HINT = 'Pass any number, such as 200.';
  END IF;
  IF octet_length(answer) > 1048576 THEN
    RAISE 'the answer has % bytes; at most 1 MiB is stored', octet_length(answer) USING ERRCODE = 'program_limit_exceeded',
      HINT = 'Store the id of the result, and build the answer from that.';
  END IF;
  -- No row without a status is ever committed, so such a row is this transaction's.
  UPDATE walpost.idempotency_key k SET status = status, answer = answer WHERE (k.scope, k.key) = (scope, key) AND k.status IS NULL;
  IF NOT FOUND THEN
    RAISE 'this transaction has no unfinished request with this idempotency key and scope' USING ERRCODE = 'object_not_in_prerequisite_state',
      HINT = 'Call walpost.idempotency_finish once, with the key and scope for which walpost.idempotency_begin returned state new.';
  END IF;
END $$;
COMMENT ON FUNCTION walpost.idempotency_finish IS 'stores the answer that repeats of the request get';

CREATE FUNCTION walpost.idempotency_must_finish() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
BEGIN
  IF EXISTS (SELECT FROM walpost.idempotency_key WHERE (scope, key) = (NEW.scope, NEW.key) AND status IS NULL) THEN
    RAISE 'walpost.idempotency_begin was called without walpost.idempotency_finish' USING ERRCODE = 'invalid_transaction_termination',
      HINT = 'Call both in one transaction, with the work between them; turn autocommit off. To give the request up, roll back.';
  END IF;
  RETURN NULL;
END $$;

CREATE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 12';
COMMENT ON FUNCTION walpost.schema_version IS 'the version of this schema, from which walpost init restores the row of walpost.meta';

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

--
-- Clean-up: the facts. These functions turn what is stored into columns. The next section decides, and can be read first.
--

-- A row has the last 32 bits of the number; none is newer than the next one.
CREATE FUNCTION walpost.writer(row_xmin xid) RETURNS xid8
LANGUAGE sql STABLE AS $$
  SELECT (pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint
    - ((pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint - row_xmin::text::bigint) & 4294967295))::text::pg_catalog.xid8
$$;
COMMENT ON FUNCTION walpost.writer IS 'the transaction that wrote a row, by the row''s xmin';

-- A row's xmin has only the last 32 bits of its transaction's number. This returns the highest number up to next_xid that ends with them.
CREATE FUNCTION walpost.full_xid(row_xmin xid, next_xid bigint) RETURNS bigint
LANGUAGE sql STABLE RETURN next_xid - ((next_xid - row_xmin::text::bigint) & 4294967295);
COMMENT ON FUNCTION walpost.full_xid IS 'internal: the transaction that wrote a row, with all 64 bits';

CREATE FUNCTION walpost.with_ancestors(outbox regclass) RETURNS TABLE (oid oid, name text)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT t.oid, n.nspname || '.' || t.relname FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
  WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(with_ancestors.outbox)) || with_ancestors.outbox::oid)
$$;
COMMENT ON FUNCTION walpost.with_ancestors IS 'internal: a table, and those that it is a partition of';

-- What a table held before it became a partition was not published.
-- A partition also joins the outbox when a partitioned table above it is attached.
CREATE FUNCTION walpost.attached(partition oid) RETURNS xid8
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT (max(walpost.writer(i.xmin)::text::bigint) + 1)::text::xid8 FROM pg_inherits i
  WHERE i.inhrelid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(attached.partition)) || attached.partition)
$$;
COMMENT ON FUNCTION walpost.attached IS 'the first transaction whose rows of a partition were published; NULL of other tables';

-- Which shard does a slot publish? Slot walpost_shard_2_of_4 has shard 2 of 4, and a slot without shards counts as shard 1 of 1.
--
-- A user may have given such a name to a slot without shards. Only its fingerprint shows that, which is the record of its publication in
-- walpost.slot.publication. If that record lists no table, the name counts, so that clean-up waits for the other shards.
CREATE FUNCTION walpost.shard(slot text) RETURNS TABLE (number integer, count integer)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp AS $$
  WITH by_name AS (
    SELECT part[1]::integer AS number, part[2]::integer AS count
    FROM regexp_match(shard.slot, '_shard_([1-9][0-9]?)_of_([1-9][0-9]?)$') part
  ), without_shards AS (
    SELECT FROM walpost.slot s WHERE s.slot = shard.slot
      -- It was recorded without a fingerprint.
      AND (s.publication IS NULL
        -- Or its fingerprint lists tables, and none has a shard's row filter, which calls hash_array.
        OR (jsonb_path_exists(s.publication, '$.**.table') AND strpos(s.publication::text, 'hash_array(') = 0))
  )
  SELECT coalesce(min(by_name.number), 1), coalesce(min(by_name.count), 1) FROM by_name
  -- A group has at most 64 shards.
  WHERE by_name.number <= by_name.count AND by_name.count <= 64 AND NOT EXISTS (SELECT FROM without_shards)
$$;
COMMENT ON FUNCTION walpost.shard IS 'internal: which shard a slot publishes, by its name and its row filter; 1 of 1 without shards';

-- Returns each slot that may publish rows of a table, and each slot that a set of shards lacks. A slot without shards is shard 1 of 1.
--
-- has_this_table  The slot was recorded in this cluster, and its fingerprint has this table or names none. It is false for a missing
--                 shard, and for a slot that only has a table of the same name, as after a restore.
--
-- The fingerprint, walpost.slot.publication, has an object for each table of the slot: {"table": its OID, "filter": its row filter, ...}.
CREATE FUNCTION walpost.slots_of(outbox regclass)
RETURNS TABLE (slot text, group_name text, shard integer, shards integer, has_this_table boolean)
LANGUAGE sql STABLE ROWS 2 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH related AS MATERIALIZED (
    -- The table itself, those that it is a partition of, and its partitions.
    SELECT array_agg(c.oid::bigint) AS oids, array_agg(n.nspname || '.' || c.relname) AS names
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = ANY (ARRAY(
      SELECT slots_of.outbox::oid
      UNION SELECT relid FROM pg_partition_ancestors(slots_of.outbox)
      UNION SELECT relid FROM pg_partition_tree(slots_of.outbox)))
  ), recorded AS MATERIALIZED (
    SELECT s.slot, s.group_name,
      -- OIDs mean nothing in a row that was restored from another cluster.
      s.system_identifier <> (SELECT system_identifier::text FROM pg_control_system()) AS is_restored,
      -- A fingerprint that names no table may stand for any.
      s.publication IS NULL
        OR NOT jsonb_path_exists(s.publication, '$.**.table')
        OR jsonb_path_exists(s.publication, '$.**.table ? (@ == $oids[*])', jsonb_build_object('oids', related.oids)) AS has_oid,
      jsonb_path_query_array(s.outboxes, '$.*') ?| related.names AS has_name,
      s.outboxes IS NULL AS lacks_names
    FROM walpost.slot s, related
  ), present AS MATERIALIZED (
    SELECT r.slot, r.group_name, shard.number AS shard, shard.count AS shards, (r.has_oid AND NOT r.is_restored) IS TRUE AS has_this_table
    FROM recorded r, walpost.shard(r.slot) shard
    -- A slot counts if it has a table of this name, or this OID in this cluster. A restored one that has recorded no names may have had any.
    WHERE r.has_name OR CASE WHEN r.is_restored THEN r.lacks_names ELSE r.has_oid END
  ), shard_set AS (
    SELECT group_name, shards, array_agg(shard) AS numbers, regexp_replace(min(slot), '[0-9]+_of_[0-9]+$', '') AS name_prefix
    FROM present GROUP BY group_name, shards
  )
  SELECT * FROM present
  UNION ALL
  SELECT name_prefix || missing || '_of_' || shards, group_name, missing, shards, false
  FROM shard_set, generate_series(1, shards) missing WHERE missing <> ALL (numbers)
$$;
COMMENT ON FUNCTION walpost.slots_of IS 'internal: the slots that must publish the rows of an outbox table, with their groups and shards';

-- Returns what walpost.covered has recorded for each slot of walpost.slots_of: its beginning, from which on its stream has the table's rows.
--
-- root, name       The table that the slot publishes. It is the given one, or one that this is a partition of.
-- where_setting    Setting `where`, as the server prints it. Empty without that setting.
-- common_filter    The row filter without the shard's number. All shards of a set should have the same.
-- since_xid        Rows of older transactions may precede the slot.
-- above, order_by  The bound of those rows, and its column. walpost.bound_number reads them.
--
-- A shard's row filter reads "int4eq(((hash_array(key) & 2147483647) % shards), number)", and then "AND" with setting `where`.
-- So where_setting is the text after that "AND", and common_filter is the filter without ", number)".
CREATE FUNCTION walpost.beginnings_of(outbox regclass)
RETURNS TABLE (slot text, root oid, name text, group_name text, shards integer, where_setting text, common_filter text,
  since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 2 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT covered.slot, root.oid, root.name, s.group_name, shard.count,
    coalesce(
      CASE WHEN shard.count = 1 THEN published.row_filter
        ELSE substring(published.row_filter FROM ' & 2147483647\) % \d+\), \d+\) AND (.*)\)$') END,
      '') AS where_setting,
    regexp_replace(published.row_filter, '( & 2147483647\) % \d+\)), \d+\)', '\1') AS common_filter,
    covered.since_xid,
    -- A since_xid of 0 means that the slot has all rows. No row precedes it then, whatever bound it once had.
    CASE WHEN covered.since_xid = '0' THEN '' ELSE covered.above END AS above,
    covered.order_by
  FROM walpost.with_ancestors(beginnings_of.outbox) root
    JOIN walpost.covered covered ON covered.outbox = root.name
    CROSS JOIN walpost.shard(covered.slot) shard
    LEFT JOIN walpost.slot s ON s.slot = covered.slot
    CROSS JOIN LATERAL (
      SELECT jsonb_path_query_first(s.publication, '$[*] ? (@.table == $oid)', jsonb_build_object('oid', root.oid::bigint)) ->> 'filter' AS row_filter
      -- OFFSET 0 makes the server compute this column once for each slot.
      OFFSET 0
    ) published
  WHERE covered.slot = ANY (ARRAY(SELECT needed.slot FROM walpost.slots_of(beginnings_of.outbox) needed))
$$;
COMMENT ON FUNCTION walpost.beginnings_of IS 'internal: the row filter of each slot of an outbox table, and which rows precede that slot';

-- Where did a slot stand at a time? Returns the newest position that walpost.passed has for it up to then.
--
-- When a recovery creates a slot again, that begins a new life. The slot is now in `life`, which began at LSN `life_began`.
-- Positions of earlier lives usually count, so that a recovery does not make the rows wait for `keep` again.
--
-- An example. Life 2 began at LSN 500, and the last horizon up to that LSN was written at 09:00.
--   life  LSN  at     counts
--   1     400  08:00  yes: this is the usual case
--   1     600  09:10  yes: by 09:10 this server can have reached LSN 600
--   1     900  08:00  no: this server had not reached LSN 900 by 09:00, so the row was restored from another cluster
CREATE FUNCTION walpost.past_position(slot text, life integer, life_began pg_lsn, up_to timestamptz) RETURNS TABLE (lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT past.lsn, past.at FROM walpost.passed past
  WHERE past.slot = past_position.slot AND past.at <= up_to
    -- Does this position count? The first case that fits decides.
    AND CASE
      WHEN past.life = past_position.life THEN true
      -- A backfill of all rows was requested later. It may publish old rows for the first time, so `keep` begins again.
      WHEN EXISTS (SELECT FROM walpost.backfill b
        WHERE b.slot = past_position.slot AND b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at > past.at) THEN false
      -- The position lies before the beginning of this life.
      WHEN past.lsn <= life_began THEN true
      -- The position lies after that beginning. Then it must also be later in time, as the example's last two rows show.
      ELSE past.at > (SELECT seen.at FROM walpost.mark seen WHERE seen.lsn <= life_began ORDER BY seen.lsn DESC LIMIT 1)
    END
  ORDER BY past.at DESC LIMIT 1
$$;
COMMENT ON FUNCTION walpost.past_position IS 'internal: where a slot stood at a time';

-- Returns no row unless the column is a number or a time, because other types may hold random values.
-- sequence is the one that the column owns, if it counts upwards and does not cycle.
CREATE FUNCTION walpost.order_column(root oid, name text) RETURNS TABLE (type oid, sequence oid)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT a.atttypid,
    (SELECT q.seqrelid FROM pg_depend d JOIN pg_sequence q ON q.seqrelid = d.objid
      WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = a.attrelid AND d.refobjsubid = a.attnum
        -- 'a' is a serial column, and 'i' an identity column.
        AND d.classid = d.refclassid AND d.deptype IN ('a', 'i')
        AND q.seqincrement > 0 AND NOT q.seqcycle
      LIMIT 1)
  FROM pg_attribute a
  WHERE a.attrelid = order_column.root AND a.attname = order_column.name
    AND a.atttypid = ANY ('{smallint, integer, bigint, numeric, timestamp, timestamptz}'::regtype[]::oid[])
$$;
COMMENT ON FUNCTION walpost.order_column IS 'internal: the type and the sequence of the column that orders the rows of a table';

CREATE FUNCTION walpost.order_number(value text, type oid) RETURNS numeric
LANGUAGE sql STABLE RETURN CASE
  WHEN type = 'timestamptz'::regtype::oid THEN extract(epoch FROM value::timestamptz)
  WHEN type = 'timestamp'::regtype::oid THEN extract(epoch FROM value::timestamp)
  WHEN type IS NOT NULL THEN value::numeric END;
COMMENT ON FUNCTION walpost.order_number IS 'internal: a value of order_by as a number';

-- A bound is the highest order_by of the rows that precede a slot or a partition. It is stored as text, with the name of its column.
-- Returns it as a number: NULL if no row precedes, and Infinity if any row may.
CREATE FUNCTION walpost.bound_number(bound text, bound_column text, order_by text, order_type oid) RETURNS numeric
LANGUAGE sql STABLE RETURN CASE
  -- The table was empty.
  WHEN bound = '' THEN NULL
  -- The table was not read, or it is now ordered by another column or by one that cannot be compared.
  WHEN bound IS NULL OR (bound_column = order_by) IS NOT TRUE OR order_type IS NULL THEN 'Infinity'
  ELSE walpost.order_number(bound, order_type) END;
COMMENT ON FUNCTION walpost.bound_number IS 'internal: the order_by up to which rows may precede a slot or a partition';

-- Returns a number up to which a sequence had handed out all its values before an LSN. NULL: none is known.
-- It only shows a row's age. A row that took its number then and committed late is kept by walpost.verdict until it is published.
CREATE FUNCTION walpost.number_before(sequence oid, up_to pg_lsn) RETURNS numeric
LANGUAGE sql STABLE STRICT SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH reading AS MATERIALIZED (
    -- Each horizon has the last values of the sequences.
    SELECT h.lsn, (h.numbers ->> sequence::text)::numeric AS last_value,
      -- With a cache or with steps, a later row can get a lower number than that.
      sequence::bigint <> ALL (h.uneven_sequences) AS counts_by_one
    FROM walpost.mark h WHERE h.numbers ? sequence::text
  )
  -- The last reading up to the LSN counts, or a lower one if the sequence was restarted since.
  SELECT min(last_value) FROM reading WHERE lsn >= (SELECT max(lsn) FROM reading WHERE counts_by_one AND lsn <= up_to)
$$;
COMMENT ON FUNCTION walpost.number_before IS 'internal: the value that a sequence had at the last horizon up to an LSN';

-- A message has no row, and any role may write one that is malformed. So its dead letter does not count.
CREATE FUNCTION walpost.nameless_letter(outbox regclass) RETURNS bigint
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT d.id FROM walpost.dead_letter d WHERE d.event_id IS NULL AND d.order_by IS NULL
    AND d.outbox IN (SELECT n.nspname || '.' || t.relname FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
      WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(nameless_letter.outbox)) || nameless_letter.outbox::oid))
    AND d.status IN ('pending', 'replaying', 'held', 'dead') AND NOT EXISTS (SELECT FROM jsonb_object_keys(d.raw) k WHERE k LIKE 'walpost.%')
  LIMIT 1
$$;
COMMENT ON FUNCTION walpost.nameless_letter IS 'internal: an open dead letter whose row cannot be identified; it holds all rows of the table back';

-- Returns the event ids and the values of order_by of a table's open dead letters, as the keys of an object. NULL: there are too many.
CREATE FUNCTION walpost.letter_keys(outbox text) RETURNS jsonb
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH letter AS MATERIALIZED (
    SELECT ARRAY[d.event_id, d.order_by] AS keys FROM walpost.dead_letter d
    -- A resend that names no table may be of any.
    WHERE d.outbox IN (letter_keys.outbox, '') AND d.status IN ('pending', 'replaying', 'held', 'dead')
    LIMIT 1001
  )
  SELECT coalesce(jsonb_object_agg(key, NULL::int), '{}') FROM letter, unnest(keys) key WHERE key IS NOT NULL
  HAVING (SELECT count(*) FROM letter) <= 1000
$$;
COMMENT ON FUNCTION walpost.letter_keys IS 'internal: the names of the rows of a table that may have an open dead letter';

-- OFFSET 0 leaves only the indexes of the two values to the planner. Statistics from before an incident make that of the open dead
-- letters look empty, and each call would read it whole.
CREATE FUNCTION walpost.has_open_letter(outbox text, event_id text, order_by text) RETURNS boolean
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT EXISTS (
    SELECT FROM (
      SELECT d.outbox, d.status FROM walpost.dead_letter d WHERE d.event_id = has_open_letter.event_id
      UNION ALL SELECT d.outbox, d.status FROM walpost.dead_letter d WHERE d.order_by = has_open_letter.order_by
      OFFSET 0
    ) letter
    WHERE letter.outbox IN (has_open_letter.outbox, '') AND letter.status IN ('pending', 'replaying', 'held', 'dead'))
$$;
COMMENT ON FUNCTION walpost.has_open_letter IS 'internal: whether a row has an open dead letter';

--
-- Clean-up: the proof. A row may be removed if every slot had published it `keep` ago, and it has no open dead letter.
--
-- Nothing is stored for each row. Its xmin, the transaction that wrote it, is compared with two limits:
-- * A horizon is an LSN with the oldest transaction that was open there. Table walpost.mark has them. A slot that has confirmed that
--   LSN has passed all rows of older transactions.
-- * A slot's beginning is the first transaction whose rows it has. It has passed earlier rows without publishing them.
--
-- A row that took its number from a sequence `keep` ago counts as that old, even if it was committed or updated later.
-- A group is a destination that needs all rows. Its shards are slots that divide the rows among them.
-- A row that walpost was told to skip counts as published: one of a quiet transaction, or one whose dead letter was ignored.
-- sql/queries/cleanup/delete_published.sql has the DELETE that calls walpost.proof and walpost.verdict.
--

-- How far has each slot published the table? Returns the slot's position: the LSN that it had confirmed `keep` ago.
-- A slot without a position has a NULL there, and no row may be removed then. Despite its name, the function returns no horizons.
CREATE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT needed.slot, stood.lsn, stood.at
  FROM walpost.slots_of(horizon.outbox) needed
    -- A slot has a position only if all of this holds.
    LEFT JOIN walpost.slot s ON s.slot = needed.slot
      -- It was created completely, and for this very table.
      AND s.state = 'ready' AND needed.has_this_table
      -- The server still has the slot and its WAL, and nobody else has moved it beyond the LSN that walpost reserved.
      AND EXISTS (SELECT FROM pg_replication_slots actual
        WHERE actual.slot_name = s.slot AND actual.database = current_database() AND actual.wal_status <> 'lost'
          AND actual.confirmed_flush_lsn <= s.reserved_lsn)
      -- Each of its backfills has ended: it has read its table for the last time, and the slot has confirmed that.
      -- read_to is NULL until then, and so is this test.
      AND true = ALL (SELECT NOT b.reads_again AND b.read_to <= s.confirmed_lsn FROM walpost.backfill b WHERE b.slot = s.slot)
    LEFT JOIN LATERAL (
      -- Without keep, that is where it stands now.
      SELECT s.confirmed_lsn, s.updated_at WHERE keep <= interval '0' AND s.confirmed_lsn IS NOT NULL
      UNION ALL
      -- With keep, it is the newest recorded position that is old enough.
      SELECT * FROM walpost.past_position(s.slot, s.life, s.consistent_point, now() - keep) WHERE keep > interval '0'
    ) stood (lsn, at) ON true
$$;
COMMENT ON FUNCTION walpost.horizon IS 'where each slot of an outbox table stood that long ago; NULL: no row may be removed';

-- Which rows had all slots published `keep` ago? Returns the position of the slowest slot, and the xid of the newest horizon up to there.
-- Each row of an older transaction has committed below that position. xid is NULL if there is no such horizon.
-- It returns no row while a slot holds all rows back.
CREATE FUNCTION walpost.passed_mark(outbox regclass, keep interval) RETURNS TABLE (lsn pg_lsn, xid xid8)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH slowest AS (
    SELECT min(lsn) AS lsn FROM walpost.horizon(passed_mark.outbox, passed_mark.keep)
    HAVING bool_and(lsn IS NOT NULL)
      -- A recovery may have left old rows for a later check. Until that has ended, the slot may have passed a row without publishing it.
      AND bool_and(slot NOT IN (SELECT b.slot FROM walpost.backfill b WHERE b.later_check IS NOT NULL))
  )
  SELECT slowest.lsn,
    (SELECT h.xid FROM walpost.mark h
      WHERE h.lsn <= slowest.lsn
        -- A horizon that was restored from a dump has the transaction numbers of another cluster. The restore has written its row,
        -- and not the transaction that the row names.
        AND h.xmin = h.written_by::xid
        -- The restore's own number can equal that one by chance. But it writes all horizons in one transaction, and walpost only one.
        AND NOT EXISTS (SELECT FROM walpost.mark other WHERE other.xmin = h.xmin AND other.lsn <> h.lsn)
      ORDER BY h.lsn DESC LIMIT 1
    ) AS xid
  FROM slowest
$$;
COMMENT ON FUNCTION walpost.passed_mark IS 'internal: the LSN that every slot of an outbox table had passed that long ago, and the transaction of the last horizon there';

-- Which rows were in the table before it was published? Each slot has a beginning, and this chooses the one that counts for the table.
-- It returns no row if none can be trusted. All rows then count as being from before the slot. walpost.beginnings_of explains the columns.
CREATE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH of_slot AS MATERIALIZED (
    SELECT * FROM walpost.beginnings_of(coverage.outbox)
  ), of_whole_table AS (
    -- Step 1: a slot without shards has all rows from its beginning on, and a set of shards from that of its latest shard.
    SELECT * FROM of_slot WHERE shards = 1
    UNION ALL (
      SELECT DISTINCT ON (root, group_name, shards) * FROM of_slot WHERE shards > 1
      ORDER BY root, group_name, shards, since_xid DESC, slot)
  ), group_with_several_wheres AS (
    SELECT group_name FROM of_slot GROUP BY group_name HAVING count(DISTINCT where_setting) > 1
  ), of_group AS (
    -- Step 2: a group has several of those while its number of shards changes. One is enough to publish a row, so the earliest counts.
    -- But with different settings `where` they do not have the same rows, and then the latest counts.
    SELECT DISTINCT ON (group_name) * FROM of_whole_table
    ORDER BY group_name,
      CASE WHEN group_name IN (SELECT group_name FROM group_with_several_wheres) THEN since_xid END DESC,
      since_xid, root, shards, slot
  ), set_with_several_filters AS (
    -- Shards whose filters differ in more than their number leave rows out.
    SELECT FROM of_slot WHERE shards > 1 GROUP BY root, group_name, shards HAVING count(DISTINCT common_filter) > 1
  )
  -- Step 3: every group must have published a row. So the latest group counts.
  SELECT root, name, since_xid, above, order_by FROM of_group
  WHERE NOT EXISTS (SELECT FROM set_with_several_filters)
  ORDER BY since_xid DESC, group_name LIMIT 1
$$;
COMMENT ON FUNCTION walpost.coverage IS 'internal: which rows an outbox table may have held before its first slot';

-- Which rows did each partition hold before it was attached? The stream lacks those. A table without partitions counts as its only one.
-- since_xid, above and order_by are as in walpost.beginnings_of.
CREATE FUNCTION walpost.partition_coverage(outbox regclass)
RETURNS TABLE (partition oid, attached xid8, since_xid xid8, above text, order_by text, is_recorded boolean)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH RECURSIVE tree (oid) AS (
    -- Not pg_partition_tree, which also returns partitions that the statement's snapshot does not show as attached.
    SELECT partition_coverage.outbox::oid
    UNION ALL SELECT i.inhrelid FROM tree t JOIN pg_inherits i ON i.inhparent = t.oid
      WHERE (SELECT c.relispartition FROM pg_class c WHERE c.oid = i.inhrelid)
  ), leaf AS MATERIALIZED (
    SELECT t.oid,
      -- The first transaction after the one that attached it. NULL for a table that is no partition.
      walpost.attached(t.oid) AS attached,
      -- The transaction that created it. No DDL updates the catalogue row of a system column, such as that with number -1.
      (SELECT walpost.writer(a.xmin) FROM pg_attribute a WHERE a.attrelid = t.oid AND a.attnum = -1) AS created
    FROM tree t WHERE (SELECT c.relkind <> 'p' FROM pg_class c WHERE c.oid = t.oid)
  )
  SELECT leaf.oid, leaf.attached, coalesce(recorded.since_xid, leaf.attached, '0') AS since_xid,
    -- An empty bound says that the partition had no rows of its own, and NULL that it may have had any.
    CASE
      WHEN recorded.partition IS NOT NULL THEN recorded.above
      WHEN leaf.attached IS NULL THEN ''
      -- It was attached before the slot began, so the table's bound includes its rows.
      WHEN leaf.attached <= (SELECT c.since_xid FROM walpost.coverage(partition_coverage.outbox) c) THEN ''
      -- One transaction has created and attached it, and since_xid excludes what that one wrote.
      WHEN leaf.attached::text::bigint = leaf.created::text::bigint + 1 THEN ''
      ELSE NULL
    END AS above,
    recorded.order_by, recorded.partition IS NOT NULL AS is_recorded
  -- A record is void once its partition was attached again.
  FROM leaf LEFT JOIN walpost.covered_partition recorded ON recorded.partition = leaf.oid AND recorded.attached = leaf.attached
$$;
COMMENT ON FUNCTION walpost.partition_coverage IS 'internal: which rows each partition of an outbox table may have held before it was attached';

-- Gathers those answers as the limits that walpost.verdict compares a row with. It returns one row for each partition.
CREATE FUNCTION walpost.proof(outbox regclass, keep interval, order_by text) RETURNS SETOF walpost.bounds
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH beginning AS MATERIALIZED (
    SELECT * FROM walpost.coverage(proof.outbox)
  ), order_column AS MATERIALIZED (
    SELECT * FROM walpost.order_column((SELECT root FROM beginning), proof.order_by)
  ), passed_now AS MATERIALIZED (
    SELECT passed.xid FROM walpost.passed_mark(proof.outbox, interval '0') passed
    -- A horizon from before the table's beginning says nothing of its rows.
    WHERE passed.xid > (SELECT since_xid FROM beginning)
      -- An open dead letter with neither an event id nor an order_by could belong to any row.
      AND walpost.nameless_letter(proof.outbox) IS NULL
  ), passed_keep_ago AS MATERIALIZED (
    SELECT * FROM walpost.passed_mark(proof.outbox, proof.keep)
  )
  SELECT part.partition,
    beginning.name AS outbox,
    pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next_xid,
    -- A row must be later than both the table's beginning and its partition's. Without a beginning, no row is.
    CASE WHEN beginning.since_xid IS NOT NULL THEN greatest(beginning.since_xid, part.since_xid)::text::bigint END AS since_xid,
    (SELECT xid::text::bigint FROM passed_now) AS published_xid,
    (SELECT xid::text::bigint FROM passed_keep_ago) AS old_xid,
    order_column.type AS order_type,
    -- It must also lie above both their bounds. NULL means that no row precedes, and greatest passes over it.
    greatest(
      walpost.bound_number(beginning.above, beginning.order_by, proof.order_by, order_column.type),
      walpost.bound_number(part.above, part.order_by, proof.order_by, order_column.type)) AS above,
    -- These two are subqueries, so that the server computes them once for all partitions.
    (SELECT walpost.number_before((SELECT sequence FROM order_column), (SELECT lsn FROM passed_keep_ago))) AS old_number,
    (SELECT walpost.letter_keys((SELECT name FROM beginning))) AS letter_keys
  FROM walpost.partition_coverage(proof.outbox) part
    LEFT JOIN beginning ON true
    LEFT JOIN order_column ON true
$$;
COMMENT ON FUNCTION walpost.proof IS 'the first argument of walpost.verdict, for each partition of an outbox table; join on partition = tableoid';

-- May this row be removed? The first case that fits decides. A limit that is not known is NULL, and a comparison with it proves nothing.
--
-- An UPDATE or a rewrite of the table gives a row a new xmin, but no new order_by. So either of the two can prove that a row is old,
-- and both must show that it came after the slot. Only its xmin can prove that it is published.
--
-- An example with since_xid 100, old_xid 200, published_xid 300, old_number 70, above 10, and no dead letter:
--   xmin  order_by  verdict
--   150   50        removable
--   250   90        not_old_enough  published, but not `keep` ago
--   250   50        removable       an old row that was updated
--   350   50        not_old_enough  not published since its last change
--   250   5         before_slot     a row from before the slot that was updated
CREATE FUNCTION walpost.verdict(p walpost.bounds, row_xmin xid, order_by text, event_id text) RETURNS text
LANGUAGE sql STABLE RETURN CASE
  -- It was written after the slot began, and the slots have not published it yet, or not `keep` ago.
  WHEN walpost.full_xid(row_xmin, p.next_xid) >= p.since_xid
    -- Published,
    AND (walpost.full_xid(row_xmin, p.next_xid) < p.published_xid
      -- and old by its xmin or by its order_by.
      AND (walpost.full_xid(row_xmin, p.next_xid) < p.old_xid OR walpost.order_number(order_by, p.order_type) <= p.old_number)
    ) IS NOT TRUE
    THEN 'not_old_enough'
  -- Its event is an open dead letter. letter_keys only spares most rows the look-up.
  WHEN (p.letter_keys IS NULL OR p.letter_keys ?| ARRAY[event_id, order_by])
    AND walpost.has_open_letter(p.outbox, event_id, order_by)
    THEN 'with_letter'
  -- It was written after the slot began, so the first case has found it published and old. And it is no earlier row with a new xmin:
  -- there were no earlier rows, or its order_by is above theirs.
  WHEN walpost.full_xid(row_xmin, p.next_xid) >= p.since_xid
    AND (p.above IS NULL OR walpost.order_number(order_by, p.order_type) > p.above)
    THEN 'removable'
  -- The stream may never have contained it.
  ELSE 'before_slot' END;
COMMENT ON FUNCTION walpost.verdict IS 'whether a row of an outbox table may be removed: removable, not_old_enough, with_letter or before_slot';

--
-- Triggers
--

CREATE CONSTRAINT TRIGGER must_finish AFTER INSERT OR UPDATE ON walpost.idempotency_key DEFERRABLE INITIALLY DEFERRED
  FOR EACH ROW WHEN (NEW.status IS NULL) EXECUTE FUNCTION walpost.idempotency_must_finish();

-- A trigger, because a publisher of an earlier release writes only walpost.slot.
CREATE TRIGGER copy_message_setting AFTER INSERT OR DELETE OR UPDATE OF slot, takes_messages, init_takes_messages ON walpost.slot
FOR EACH ROW EXECUTE FUNCTION walpost.copy_message_setting();

CREATE TRIGGER empty_message_setting AFTER TRUNCATE ON walpost.slot EXECUTE FUNCTION walpost.copy_message_setting();

--
-- Privileges
--

REVOKE ALL ON ALL TABLES IN SCHEMA walpost FROM PUBLIC;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA walpost FROM PUBLIC;

-- It only computes. walpost.verdict calls it with the privileges of a user's job, whose grants need not name it.
GRANT EXECUTE ON FUNCTION walpost.full_xid TO PUBLIC;
