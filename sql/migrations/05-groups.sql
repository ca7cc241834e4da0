-- Version 5 of schema walpost: positions that walpost has noted, and changes of shards.

ALTER TABLE walpost.slot ADD noted_in text, ADD noted_epoch bigint, ADD noted_timeline integer,
  ADD outboxes jsonb, ADD takes_messages boolean, ADD turn bigint, ADD init_options text;
COMMENT ON COLUMN walpost.slot.noted_in IS 'the unlogged sequence that has the settled position; a slot beyond it was moved by another program';
COMMENT ON COLUMN walpost.slot.noted_epoch IS 'the sequence counts only in this epoch, because an earlier release does not set it';
COMMENT ON COLUMN walpost.slot.noted_timeline IS 'the sequence counts only on this timeline, because a promotion can leave it unreadable';
COMMENT ON COLUMN walpost.slot.outboxes IS 'the names of the tables that the slot publishes, by their oids';
COMMENT ON COLUMN walpost.slot.takes_messages IS 'whether its last publisher published the events of walpost.emit';
COMMENT ON COLUMN walpost.slot.turn IS 'rises with each hand-over between numbers of shards; the number with the highest one publishes the table';
COMMENT ON COLUMN walpost.slot.init_options IS 'the options of walpost init that chose where the slot begins; its other shards need the same';

UPDATE walpost.slot s SET outboxes = (SELECT pg_catalog.jsonb_object_agg(c.oid::text, n.nspname || '.' || c.relname)
  FROM pg_catalog.jsonb_path_query(s.publication, 'lax $[*].table') t (oid)
    JOIN pg_catalog.pg_class c ON c.oid = (t.oid #>> '{}')::pg_catalog.oid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace);

ALTER TABLE walpost.backfill ADD is_chosen boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.backfill.is_chosen IS 'an operator chose the rows, so they may be of any age; otherwise they are those of a gap';

-- An event is ignored for its table, so a publisher also reads those of other slots.
CREATE INDEX dead_letter_ignored ON walpost.dead_letter (id) WHERE status = 'ignored';

ALTER TABLE walpost.cleanup ADD has_updates boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.cleanup.has_updates IS 'the statistics have shown an UPDATE of the table; they are lost in a crash, and this is not';
-- Version 5 of schema walpost: groups. Each publishes all rows of a table, so clean-up needs all of them.

ALTER TABLE walpost.slot ADD group_name text NOT NULL DEFAULT '';
COMMENT ON COLUMN walpost.slot.group_name IS 'postgres.group; slots of a table exclude and continue each other only within a group';

ALTER TABLE walpost.dead_letter ADD former_group text;
COMMENT ON COLUMN walpost.dead_letter.former_group IS 'the group of its slot when that was uninstalled; NULL: the empty one';

-- As in version 4, with the missing shards of each group.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT s.slot, p.lsn, p.at, s.group_name
    FROM walpost.slot s
      LEFT JOIN LATERAL (
        SELECT s.confirmed_lsn, s.updated_at WHERE horizon.keep <= '0' AND s.confirmed_lsn IS NOT NULL
        UNION ALL (SELECT p.lsn, p.at FROM walpost.passed p WHERE horizon.keep > '0' AND p.slot = s.slot AND p.at <= now() - horizon.keep
          -- Positions of earlier lives count, so that a recovery does not start keep again.
          AND (p.life = s.life
            -- A position above the slot's start and from before its creation was restored from another cluster.
            OR (p.lsn <= s.consistent_point OR p.at > (SELECT m.at FROM walpost.mark m WHERE m.lsn <= s.consistent_point ORDER BY m.lsn DESC LIMIT 1))
              -- A backfill of all rows does start keep again: it may publish old rows for the first time.
              AND NOT EXISTS (SELECT FROM walpost.backfill b
                WHERE b.slot = s.slot AND b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at > p.at))
          ORDER BY p.at DESC LIMIT 1)
      ) p (lsn, at) ON s.state = 'ready'
        AND s.system_identifier = (SELECT system_identifier::text FROM pg_control_system())
        AND EXISTS (SELECT FROM pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = s.database AND r.wal_status <> 'lost'
          AND r.confirmed_flush_lsn <= s.reserved_lsn)
        AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.read_to > coalesce(s.confirmed_lsn, '0/0')))
    -- Slots of the table itself, of one that it is a partition of, or of one of its partitions. A slot without a fingerprint may publish any table.
    WHERE s.publication IS NULL OR NOT jsonb_path_exists(s.publication, '$.**.table') OR EXISTS (
      SELECT FROM (SELECT horizon.outbox AS oid UNION SELECT relid FROM pg_partition_ancestors(horizon.outbox) UNION SELECT relid FROM pg_partition_tree(horizon.outbox)) t
      WHERE jsonb_path_exists(s.publication, '$.**.table ? (@ == $oid)', jsonb_build_object('oid', t.oid::bigint)))
  ), shards AS (
    SELECT n.count, array_agg(n.number) AS numbers, regexp_replace(min(r.slot), '[0-9]+_of_[0-9]+$', '') AS stem
    FROM recorded r, walpost.shard(r.slot) n GROUP BY r.group_name, n.count
  )
  SELECT r.slot, r.lsn, r.at FROM recorded r
  UNION ALL SELECT s.stem || n || '_of_' || s.count, NULL, NULL FROM shards s, generate_series(1, s.count) n WHERE n <> ALL (s.numbers)
$$;

-- Within a group, any slot without shards may have published a row, and so may any set of shards. Such a set has all rows only from its latest
-- beginning on. Slots with different conditions do not have the same rows, so then the latest beginning of all counts. So does the latest one of the
-- groups, because each must have published the row. Shards of one set whose filters differ leave rows out, and cover nothing.
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT t.oid, c.*, s.count, r.group_name, row_number() OVER (PARTITION BY t.oid, r.group_name, s.count ORDER BY c.since_xid DESC, c.slot) AS lateness,
      regexp_replace(f.filter, '( & 2147483647\) % \d+\)), \d+\)', '\1') AS common,
      coalesce(CASE WHEN s.count = 1 THEN f.filter ELSE substring(f.filter FROM ' & 2147483647\) % \d+\), \d+\) AND (.*)\)$') END, '') AS condition
    FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace JOIN walpost.covered c ON c.outbox = n.nspname || '.' || t.relname
      CROSS JOIN walpost.shard(c.slot) s
      LEFT JOIN walpost.slot r ON r.slot = c.slot
      CROSS JOIN LATERAL (SELECT jsonb_path_query_first(r.publication, '$[*] ? (@.table == $oid)', jsonb_build_object('oid', t.oid::bigint)) ->> 'filter' AS filter
        OFFSET 0) f
    WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
      AND c.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  ), of_group AS (
    SELECT DISTINCT ON (w.group_name) w.* FROM recorded w WHERE w.count = 1 OR w.lateness = 1
    ORDER BY w.group_name,
      CASE WHEN (SELECT count(DISTINCT r.condition) > 1 FROM recorded r WHERE r.group_name = w.group_name) THEN w.since_xid END DESC, w.since_xid
  )
  SELECT w.oid, w.outbox, w.since_xid, CASE WHEN w.since_xid = '0' THEN '' ELSE w.above END, w.order_by
  FROM of_group w
  WHERE NOT EXISTS (SELECT FROM recorded r WHERE r.count > 1 GROUP BY r.oid, r.group_name, r.count HAVING count(DISTINCT r.common) > 1)
  ORDER BY w.since_xid DESC LIMIT 1
$$;
-- Version 5 of schema walpost: consumers.

ALTER TABLE walpost.inbox ADD scope text;
COMMENT ON COLUMN walpost.inbox.scope IS 'the event''s aggregate type, or in a queue otherwise its topic; NULL: not known, so it matches any';

ALTER TABLE walpost.consumer_dead_letter ADD scope text, ADD shared_id text;
COMMENT ON COLUMN walpost.consumer_dead_letter.scope IS 'as in walpost.inbox; a dead letter holds its key only in this scope';
COMMENT ON COLUMN walpost.consumer_dead_letter.shared_id IS 'the id that the handler gets, if another event had it first and event_id has a suffix';

ALTER TABLE walpost.consumer_version ADD scope text;
COMMENT ON COLUMN walpost.consumer_version.scope IS 'the aggregate type that uses the row of a plain key; NULL: any';

ALTER TABLE walpost.consumer_dead_letter ADD version bigint, ADD is_accepted boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.consumer_dead_letter.version IS 'the event''s version; dead letters with code version_gap are applied in this order';
COMMENT ON COLUMN walpost.consumer_dead_letter.is_accepted IS 'an operator has replayed it although its version is out of order';

-- One missing event can leave very many with code version_gap, and no statement may read them all.
CREATE INDEX consumer_dead_letter_gap ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), version, id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND error_code = 'version_gap';
CREATE INDEX consumer_dead_letter_holding ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND error_code IS DISTINCT FROM 'version_gap';
CREATE INDEX consumer_dead_letter_due ON walpost.consumer_dead_letter (consumer, partition, id)
  WHERE status IN ('pending', 'replaying') AND (status = 'replaying' OR next_retry_at IS NOT NULL);

-- The replay of an event whose version is out of order accepts that.
CREATE OR REPLACE FUNCTION walpost.consumer_replay(id bigint) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l record;
  earlier bigint;
BEGIN
  -- As in consumer_act. The error's code is read under this lock, because the partition's owner may change it.
  PERFORM FROM walpost.consumer_position p JOIN walpost.consumer_dead_letter d ON d.consumer = p.consumer AND d.partition = p.partition
  WHERE d.id = consumer_replay.id FOR UPDATE OF p;
  SELECT d.id, d.consumer, d.key, d.scope, d.version, d.error_code, d.status, d.is_accepted INTO l
  FROM walpost.consumer_dead_letter d WHERE d.id = consumer_replay.id;
  IF NOT FOUND OR coalesce(l.error_code, '') NOT IN ('version_gap', 'version_late') THEN
    RETURN walpost.consumer_act(id, 'replay', ARRAY['pending', 'dead'], 'replaying', '{}');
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
    PERFORM walpost.consumer_act(earlier, 'replay', ARRAY['pending', 'dead'], 'replaying', jsonb_build_object('accepted', l.error_code));
    UPDATE walpost.consumer_dead_letter d SET is_accepted = true WHERE d.id = earlier;
  END LOOP;
  RETURN 'replaying';
END $$;

-- After a dead letter is closed, or has begun to wait for a version: the next one of its aggregate no longer waits.
CREATE OR REPLACE FUNCTION walpost.consumer_release(letter_id bigint) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  closed record;
  following record;
  candidates bigint[];
BEGIN
  SELECT d.consumer, d.key, d.scope INTO closed FROM walpost.consumer_dead_letter d WHERE d.id = letter_id;
  SELECT o.id, o.scope INTO following FROM walpost.consumer_dead_letter o
  WHERE o.consumer = closed.consumer AND sha256(o.key) = sha256(closed.key) AND o.key = closed.key
    AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' AND coalesce(o.scope = closed.scope, true)
  ORDER BY o.id LIMIT 1;
  candidates := ARRAY[following.id];
  -- One without a scope has held the key in every scope. Only this case reads all dead letters of the key.
  IF closed.scope IS NULL AND following.scope IS NOT NULL THEN
    candidates := ARRAY(SELECT min(o.id) FROM walpost.consumer_dead_letter o
      WHERE o.consumer = closed.consumer AND sha256(o.key) = sha256(closed.key) AND o.key = closed.key
        AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' GROUP BY o.scope);
  END IF;
  UPDATE walpost.consumer_dead_letter n SET status = 'replaying', replaying_since = clock_timestamp(), held_behind = NULL
  WHERE n.status = 'held' AND n.id = ANY (candidates) AND NOT EXISTS (SELECT FROM walpost.consumer_dead_letter o
    WHERE o.consumer = n.consumer AND sha256(o.key) = sha256(n.key) AND o.key = n.key
      AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' AND o.id < n.id AND coalesce(o.scope = n.scope, true));
END $$;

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

REVOKE ALL ON walpost.consumer_first_start, walpost.consumer_subscription FROM PUBLIC;

-- Roles that run a consumer need the tables that are newer than their grants.
DO $$
DECLARE
  grantee regrole;
BEGIN
  FOR grantee IN SELECT a.grantee FROM pg_catalog.pg_class c, pg_catalog.aclexplode(c.relacl) a
    WHERE c.oid = 'walpost.consumer_position'::pg_catalog.regclass AND a.grantee NOT IN (0, c.relowner) AND a.privilege_type = 'UPDATE'
  LOOP
    EXECUTE pg_catalog.format('GRANT SELECT, INSERT, UPDATE, DELETE ON walpost.consumer_version, walpost.consumer_first_start, '
      'walpost.consumer_subscription TO %s', grantee);
  END LOOP;
END $$;

-- Under SERIALIZABLE a sequential scan locks the whole table, so requests with different keys would fail each other.
ALTER FUNCTION walpost.idempotency_begin SET enable_seqscan = off;
ALTER FUNCTION walpost.idempotency_finish SET enable_seqscan = off;
ALTER FUNCTION walpost.idempotency_must_finish SET enable_seqscan = off;
