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
-- Version 11 of schema walpost: the functions that decide which rows may be deleted, with named parts.
-- Only walpost.proof changes its result: a sequence with a cache no longer gives a row's age.

-- Returns each slot that publishes a table, with the LSN that it had confirmed `keep` ago.
-- No row of the table may be removed while one of them has no LSN. Each missing shard of a group is such a slot too.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH related AS MATERIALIZED (
    -- The table itself, those that it is a partition of, and its partitions.
    SELECT array_agg(c.oid::bigint) AS oids, array_agg(n.nspname || '.' || c.relname) AS names
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = ANY (ARRAY(
      SELECT horizon.outbox::oid
      UNION SELECT relid FROM pg_partition_ancestors(horizon.outbox)
      UNION SELECT relid FROM pg_partition_tree(horizon.outbox)))
  ), recorded AS MATERIALIZED (
    SELECT s.slot, confirmed.lsn, confirmed.at, s.group_name
    FROM walpost.slot s CROSS JOIN related
      CROSS JOIN LATERAL (
        SELECT
          -- False for a row of walpost.slot that was restored from another cluster, whose OIDs mean nothing here.
          s.system_identifier = (SELECT system_identifier::text FROM pg_control_system()) AS is_of_this_cluster,
          -- A slot without a fingerprint may publish any table.
          s.publication IS NULL
            OR NOT jsonb_path_exists(s.publication, '$.**.table')
            OR jsonb_path_exists(s.publication, '$.**.table ? (@ == $oids[*])', jsonb_build_object('oids', related.oids)) AS publishes_oid
        -- OFFSET 0 makes the server compute these columns once for each slot.
        OFFSET 0
      ) facts
      LEFT JOIN LATERAL (
        -- Without keep: where the slot stands now.
        SELECT s.confirmed_lsn, s.updated_at WHERE horizon.keep <= '0' AND s.confirmed_lsn IS NOT NULL
        UNION ALL (
          -- With keep: the newest recorded position that is old enough.
          SELECT past.lsn, past.at FROM walpost.passed past
          WHERE horizon.keep > '0' AND past.slot = s.slot AND past.at <= now() - horizon.keep
            AND (past.life = s.life
              -- A recovery begins a new life of the slot. Positions of earlier lives count, so that it does not start keep again.
              OR (
                -- But one above the slot's start and from before its creation was restored from another cluster.
                (past.lsn <= s.consistent_point
                  OR past.at > (SELECT m.at FROM walpost.mark m WHERE m.lsn <= s.consistent_point ORDER BY m.lsn DESC LIMIT 1))
                -- And a backfill of all rows does start keep again: it may publish old rows for the first time.
                AND NOT EXISTS (SELECT FROM walpost.backfill b
                  WHERE b.slot = s.slot AND b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at > past.at)))
          ORDER BY past.at DESC LIMIT 1)
      ) confirmed (lsn, at)
        -- The position counts only for a slot that is ready, and that publishes this very table.
        ON s.state = 'ready' AND facts.is_of_this_cluster AND facts.publishes_oid
        -- The server still has the slot and its WAL, and nobody else has moved it beyond the LSN that walpost reserved.
        AND EXISTS (SELECT FROM pg_replication_slots actual
          WHERE actual.slot_name = s.slot AND actual.database = current_database() AND actual.wal_status <> 'lost'
            AND actual.confirmed_flush_lsn <= s.reserved_lsn)
        -- No backfill of the slot has yet to read the table, to read it again, or to be confirmed.
        AND NOT EXISTS (SELECT FROM walpost.backfill b
          WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again OR b.read_to > coalesce(s.confirmed_lsn, '0/0')))
    -- The slots that may publish the table: by its OID, or by its name. One that has only the name, as after a restore, gets no LSN above.
    -- A slot of another cluster that has recorded no names may have published any table.
    WHERE CASE WHEN NOT facts.is_of_this_cluster THEN s.outboxes IS NULL ELSE facts.publishes_oid END
      OR jsonb_path_query_array(s.outboxes, '$.*') ?| related.names
  ), shard_set AS (
    -- The slots of one group that have the same number of shards. A slot without shards is shard 1 of 1.
    SELECT shard.count, array_agg(shard.number) AS present, regexp_replace(min(recorded.slot), '[0-9]+_of_[0-9]+$', '') AS name_prefix
    FROM recorded, walpost.shard(recorded.slot) shard
    GROUP BY recorded.group_name, shard.count
  )
  SELECT recorded.slot, recorded.lsn, recorded.at FROM recorded
  UNION ALL
  SELECT shard_set.name_prefix || missing || '_of_' || shard_set.count, NULL, NULL
  FROM shard_set, generate_series(1, shard_set.count) missing
  WHERE missing <> ALL (shard_set.present)
$$;

-- Returns from which transaction on the rows of an outbox table were streamed: the table's beginning.
-- walpost.covered has the beginning of each slot, and this function chooses among them in three steps, which its parts explain.
-- It returns no row if no beginning can be trusted. All rows then count as being from before the slot.
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH beginning AS MATERIALIZED (
    -- One row for each slot of the table, or of a table that it is a partition of.
    SELECT t.oid, covered.*, s.group_name, shard.count AS shards,
      -- Step 1: a set of shards has all rows only from the beginning of its last shard on.
      row_number() OVER (PARTITION BY t.oid, s.group_name, shard.count ORDER BY covered.since_xid DESC, covered.slot) = 1 AS is_last_shard,
      -- A shard's row filter reads "int4eq(((hash_array(key) & 2147483647) % shards), number)", and then "AND" with setting `where`.
      regexp_replace(published.row_filter, '( & 2147483647\) % \d+\)), \d+\)', '\1') AS filter_without_number,
      coalesce(
        CASE WHEN shard.count = 1 THEN published.row_filter
          ELSE substring(published.row_filter FROM ' & 2147483647\) % \d+\), \d+\) AND (.*)\)$') END,
        '') AS where_setting
    FROM pg_class t
      JOIN pg_namespace n ON n.oid = t.relnamespace
      JOIN walpost.covered covered ON covered.outbox = n.nspname || '.' || t.relname
      CROSS JOIN walpost.shard(covered.slot) shard
      LEFT JOIN walpost.slot s ON s.slot = covered.slot
      CROSS JOIN LATERAL (
        SELECT jsonb_path_query_first(s.publication, '$[*] ? (@.table == $oid)', jsonb_build_object('oid', t.oid::bigint)) ->> 'filter' AS row_filter
        -- OFFSET 0 makes the server compute this column once for each slot.
        OFFSET 0
      ) published
    WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
      AND covered.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  ), group_beginning AS (
    -- Step 2: within a group, one slot without shards or one set of shards is enough to publish a row. So the earliest one counts.
    SELECT DISTINCT ON (candidate.group_name) candidate.*
    FROM beginning candidate
    WHERE candidate.shards = 1 OR candidate.is_last_shard
    ORDER BY candidate.group_name,
      -- But slots with different conditions do not have the same rows, and then the latest one counts.
      CASE WHEN (SELECT count(DISTINCT other.where_setting) > 1 FROM beginning other WHERE other.group_name = candidate.group_name)
        THEN candidate.since_xid END DESC,
      candidate.since_xid
  )
  SELECT chosen.oid AS root, chosen.outbox AS name, chosen.since_xid,
    -- A since_xid of 0 means that the slot has all rows, and '' that no row is from before it.
    CASE WHEN chosen.since_xid = '0' THEN '' ELSE chosen.above END AS above,
    chosen.order_by
  FROM group_beginning chosen
  -- Shards of one set whose filters differ in more than their number leave rows out.
  WHERE NOT EXISTS (SELECT FROM beginning b WHERE b.shards > 1
    GROUP BY b.oid, b.group_name, b.shards HAVING count(DISTINCT b.filter_without_number) > 1)
  -- Step 3: every group must have published the row. So the latest group counts.
  ORDER BY chosen.since_xid DESC LIMIT 1
$$;

-- Returns the limits that walpost.verdict compares a row with, for each partition. Type walpost.bounds explains the columns.
CREATE OR REPLACE FUNCTION walpost.proof(outbox regclass, keep interval, order_by text) RETURNS SETOF walpost.bounds
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH table_coverage AS MATERIALIZED (
    SELECT * FROM walpost.coverage(proof.outbox)
  ), order_column AS MATERIALIZED (
    -- Only a number or a time counts, because other types may hold random values.
    SELECT a.attnum, a.atttypid FROM pg_attribute a
    WHERE a.attrelid = (SELECT root FROM table_coverage) AND a.attname = proof.order_by
      AND a.atttypid = ANY ('{smallint, integer, bigint, numeric, timestamp, timestamptz}'::regtype[]::oid[])
  ), sequence_at_mark AS MATERIALIZED (
    -- The last value, at each mark, of the sequence that the order column owns.
    SELECT m.lsn, (m.numbers ->> owned.oid::text)::numeric AS last_value,
      -- With a cache or with steps, a later row can get a lower number than that.
      owned.oid::bigint <> ALL (m.uneven_sequences) AS counts_by_one
    FROM walpost.mark m, (
      SELECT q.seqrelid AS oid FROM pg_depend d JOIN pg_sequence q ON q.seqrelid = d.objid
      WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = (SELECT root FROM table_coverage)
        AND d.refobjsubid = (SELECT attnum FROM order_column)
        -- 'a' is a serial column, and 'i' an identity column.
        AND d.classid = d.refclassid AND d.deptype IN ('a', 'i')
        AND q.seqincrement > 0 AND NOT q.seqcycle
      LIMIT 1
    ) owned
    WHERE m.numbers ? owned.oid::text
  ), passed_keep_ago AS MATERIALIZED (
    SELECT * FROM walpost.passed_mark(proof.outbox, proof.keep)
  ), open_letter AS MATERIALIZED (
    -- One more than letter_keys holds, to see whether there are too many.
    SELECT ARRAY[d.event_id, d.order_by] AS keys FROM walpost.dead_letter d
    WHERE d.outbox IN ((SELECT name FROM table_coverage), '') AND d.status IN ('pending', 'replaying', 'held', 'dead')
    LIMIT 1001
  )
  SELECT part.partition,
    whole.name AS outbox,
    pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next_xid,
    -- Without a record of the table, this is the highest bigint: every row may be from before the slot.
    CASE WHEN whole.since_xid IS NULL THEN 9223372036854775807 ELSE greatest(whole.since_xid, part.since_xid)::text::bigint END AS since_xid,
    (SELECT passed_now.xid::text::bigint FROM walpost.passed_mark(proof.outbox, '0') passed_now
      -- A mark from before the table's beginning says nothing of its rows. A dead letter without a name could belong to any row.
      WHERE passed_now.xid > (SELECT since_xid FROM table_coverage) AND walpost.nameless_letter(proof.outbox) IS NULL
    ) AS published_xid,
    (SELECT xid::text::bigint FROM passed_keep_ago) AS old_xid,
    order_column.atttypid AS order_type,
    -- The higher of the table's bound and the partition's. A bound of '' means that no row is from before the slot.
    -- One that is unknown, or that is a value of another column, is Infinity.
    (SELECT max(coalesce(CASE WHEN bound.order_by = proof.order_by THEN walpost.order_number(bound.above, order_column.atttypid) END, 'Infinity'))
      FROM (VALUES (whole.above, whole.order_by), (part.above, part.order_by)) bound (above, order_by)
      WHERE bound.above IS DISTINCT FROM ''
    ) AS above,
    -- The sequence's value at the last mark that every slot had passed keep ago, or a lower one if it was restarted since.
    (SELECT min(last_value) FROM sequence_at_mark
      WHERE lsn >= (SELECT max(lsn) FROM sequence_at_mark WHERE counts_by_one AND lsn <= (SELECT lsn FROM passed_keep_ago))
    ) AS old_number,
    CASE WHEN (SELECT count(*) FROM open_letter) <= 1000
      THEN (SELECT coalesce(jsonb_object_agg(key, NULL::int), '{}') FROM open_letter, unnest(keys) key WHERE key IS NOT NULL)
    END AS letter_keys
  FROM walpost.partition_coverage(proof.outbox) part
    LEFT JOIN table_coverage whole ON true
    LEFT JOIN order_column ON true
$$;

-- Returns the LSN that every slot of a table had passed `keep` ago, and the transaction before which all rows lie below that LSN.
-- It returns no row while a slot holds all rows back. xid is NULL if no valid mark lies at or below the LSN.
CREATE OR REPLACE FUNCTION walpost.passed_mark(outbox regclass, keep interval) RETURNS TABLE (lsn pg_lsn, xid xid8)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT slowest.lsn,
    (SELECT mark.xid FROM walpost.mark mark
      WHERE mark.lsn <= slowest.lsn
        -- A mark that was restored from a dump has the transaction numbers of another cluster. The restore has written its row,
        -- and not the transaction that the row names.
        AND mark.xmin = mark.written_by::xid
        -- The restore's own number can equal that one by chance. But it writes all marks in one transaction, and walpost only one.
        AND NOT EXISTS (SELECT FROM walpost.mark other WHERE other.xmin = mark.xmin AND other.lsn <> mark.lsn)
      ORDER BY mark.lsn DESC LIMIT 1
    ) AS xid
  FROM (
    SELECT min(lsn) AS lsn FROM walpost.horizon(passed_mark.outbox, passed_mark.keep)
    HAVING bool_and(lsn IS NOT NULL)
  ) slowest
$$;
-- Version 11 of schema walpost: a row is marked as sent only if its delivery was recorded.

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
REVOKE ALL ON walpost.to_mark FROM PUBLIC;

CREATE TABLE walpost.marking (
  slot text NOT NULL,
  outbox text NOT NULL,
  PRIMARY KEY (slot, outbox),
  FOREIGN KEY (slot, outbox) REFERENCES walpost.covered ON UPDATE CASCADE ON DELETE CASCADE
);
COMMENT ON TABLE walpost.marking IS 'the tables for which each slot stores entries in walpost.to_mark; init asks about the unsent rows of any other';
REVOKE ALL ON walpost.marking FROM PUBLIC;

-- OFFSET 0 leaves only the indexes of the two values to the planner. Statistics from before an incident make that of the open dead
-- letters look empty, and each call would read it whole.
CREATE OR REPLACE FUNCTION walpost.has_open_letter(outbox text, event_id text, order_by text) RETURNS boolean
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT EXISTS (
    SELECT FROM (
      SELECT d.outbox, d.status FROM walpost.dead_letter d WHERE d.event_id = has_open_letter.event_id
      UNION ALL SELECT d.outbox, d.status FROM walpost.dead_letter d WHERE d.order_by = has_open_letter.order_by
      OFFSET 0
    ) letter
    WHERE letter.outbox IN (has_open_letter.outbox, '') AND letter.status IN ('pending', 'replaying', 'held', 'dead'))
$$;
-- Version 11 of schema walpost: consumers with handler table.

ALTER TABLE walpost.consumer_position ADD writes_table boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.consumer_position.writes_table IS 'true in any row of a consumer: its handler is table, so the inbox lacks its events';
COMMENT ON TABLE walpost.consumer_version IS 'the highest version that walpost consume has applied of each key, or with handler table that of its last tombstone';
COMMENT ON TABLE walpost.consumer_scope IS 'for handler http: the scope whose event ids are sent without a suffix; a change would change Idempotency-Keys. For handler table: the one scope that it takes';
-- Version 11 of schema walpost: a consumer can be rewound.

ALTER TABLE walpost.consumer_position ADD rewound_from bigint;
ALTER TABLE walpost.consumer_position ADD rewound_to timestamptz;
COMMENT ON COLUMN walpost.consumer_position.rewound_from IS 'the highest position before a walpost rewind; events below it are applied even if they are older than the inbox';
COMMENT ON COLUMN walpost.consumer_position.rewound_to IS 'the time that the rewind went back to; NULL: earliest, or there was no rewind';
-- Version 11 of schema walpost: where a consumer has begun.

ALTER TABLE walpost.consumer_position ADD first_offset bigint;
COMMENT ON COLUMN walpost.consumer_position.first_offset IS 'the lowest offset at which the consumer has begun to read; an audit calls no earlier record missing. NULL: not known';
