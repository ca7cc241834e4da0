-- Version 12 of schema walpost: its version.
-- It alters no column of walpost.slot. That would wait for each open transaction that has emitted an event, and stall all others.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 12';

-- Version 12 of schema walpost: a consumer's ignored dead letter is emptied instead of deleted.

ALTER TABLE walpost.consumer_dead_letter ADD is_emptied boolean NOT NULL DEFAULT false, ADD emptied_key_hash integer;
COMMENT ON COLUMN walpost.consumer_dead_letter.is_emptied IS 'it is ignored, and has lost its key, headers and value; it stays so that its event is never applied';
COMMENT ON COLUMN walpost.consumer_dead_letter.emptied_key_hash IS 'the hash of the key that it had, as in walpost.inbox';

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

-- Version 12 of schema walpost: the restores that have begun no timeline.

ALTER TABLE walpost.timeline ADD restores jsonb;
COMMENT ON COLUMN walpost.timeline.restores IS 'the last starts of the server after which the slot was missing on the same timeline; audit finds undone events by them';

-- Version 12 of schema walpost: a slot that a former primary has kept from before the last recovery is recognised as stale.

ALTER TABLE walpost.timeline ADD first_restart_lsn pg_catalog.pg_lsn;
ALTER TABLE walpost.timeline ADD stale_until pg_catalog.pg_lsn;
ALTER TABLE walpost.timeline ADD undecodable_after pg_catalog.pg_lsn;
COMMENT ON COLUMN walpost.timeline.first_restart_lsn IS 'the restart_lsn of the slot when it became ready; a slot with a lower one is stale';
COMMENT ON COLUMN walpost.timeline.stale_until IS 'the end of the WAL at the first take-over after a promotion';
COMMENT ON COLUMN walpost.timeline.undecodable_after IS 'the position at which the server has failed to decode that slot';

-- Version 12 of schema walpost: which rows may never have been events.

ALTER TABLE walpost.backfill ADD doubts jsonb;
COMMENT ON COLUMN walpost.backfill.doubts IS 'which of its rows may never have been events, and the answer of an operator; NULL: all are published';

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
REVOKE ALL ON walpost.quiet_call FROM PUBLIC;

CREATE TABLE walpost.marked_by (
  xid bigint PRIMARY KEY,
  at timestamptz NOT NULL DEFAULT pg_catalog.now()
  -- Truncation would lock the table against the publisher, which cannot wait.
) WITH (vacuum_truncate = false);
COMMENT ON TABLE walpost.marked_by IS 'the transactions in which walpost has lately marked rows as sent; a row with such an xmin was delivered';
REVOKE ALL ON walpost.marked_by FROM PUBLIC;

-- A publisher prunes both tables with the horizons. A role that reads walpost.backfill may run replays, which tell old rows by these.
DO $$
DECLARE
  granted record;
BEGIN
  FOR granted IN SELECT a.privilege_type, n.needed, a.grantee::pg_catalog.regrole
    FROM (VALUES ('walpost.mark', 'walpost.quiet_call, walpost.marked_by', false),
        ('walpost.backfill', 'walpost.quiet_call, walpost.marked_by, walpost.covered', true)) n (known, needed, only_reads)
      JOIN pg_catalog.pg_class c ON c.oid = n.known::pg_catalog.regclass, pg_catalog.aclexplode(c.relacl) a
    WHERE a.grantee NOT IN (0, c.relowner) AND (a.privilege_type = 'SELECT' OR NOT n.only_reads)
  LOOP
    EXECUTE pg_catalog.format('GRANT %s ON %s TO %s', granted.privilege_type, granted.needed, granted.grantee);
  END LOOP;
END $$;

CREATE OR REPLACE FUNCTION walpost.quiet() RETURNS void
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

-- Version 12 of schema walpost: an automatic recovery searches above a floor, and checks the older rows afterwards.

ALTER TABLE walpost.mark ADD takers text[];
COMMENT ON COLUMN walpost.mark.takers IS 'the open transactions that had taken a number of those sequences, by their virtual ids; NULL: not known';

ALTER TABLE walpost.backfill ADD floor jsonb;
ALTER TABLE walpost.backfill ADD search jsonb;
ALTER TABLE walpost.backfill ADD later_check jsonb;
COMMENT ON COLUMN walpost.backfill.floor IS 'the search for the first row can begin above this number of order_by; NULL: it begins at the lowest row';
COMMENT ON COLUMN walpost.backfill.search IS 'how far the search for the first row has come';
COMMENT ON COLUMN walpost.backfill.later_check IS 'rows below a floor are still to be checked, or may be unpublished; clean-up waits until it is NULL';

-- Version 12 of schema walpost: a consumer's newer state passes its key's dead letters, and a tombstone has its position.

ALTER TABLE walpost.consumer_version ADD tombstone_version bigint, ADD tombstone_position text, ADD tombstone_timeline bigint;
COMMENT ON COLUMN walpost.consumer_version.tombstone_version IS 'that of the last tombstone of the key; handler table has it in column version';
COMMENT ON COLUMN walpost.consumer_version.tombstone_position IS 'its header wal_position; a later event with no higher version becomes a dead letter';
COMMENT ON COLUMN walpost.consumer_version.tombstone_timeline IS 'its header wal_timeline, or 1';

ALTER TABLE walpost.consumer_dead_letter ADD holds_key boolean NOT NULL DEFAULT true, ADD has_delete_type boolean NOT NULL DEFAULT false,
  ADD may_lack_version boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.consumer_dead_letter.may_lack_version IS 'it is a tombstone without a version, and an operator has replayed it';
COMMENT ON COLUMN walpost.consumer_dead_letter.holds_key IS 'false: later events of its key pass it, because versions order them';
COMMENT ON COLUMN walpost.consumer_dead_letter.has_delete_type IS 'its type is in consumer.delete_types, so it acts as a tombstone';
COMMENT ON COLUMN walpost.consumer_dead_letter.version IS 'the event''s version, or that of the tombstone that hides it; dead letters with code version_gap are applied in this order';

DROP INDEX walpost.consumer_dead_letter_holding;
CREATE INDEX consumer_dead_letter_holding ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), id)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND error_code IS DISTINCT FROM 'version_gap' AND holds_key;
CREATE INDEX consumer_dead_letter_passed ON walpost.consumer_dead_letter (consumer, pg_catalog.sha256(key), version)
  WHERE status IN ('pending', 'replaying', 'held', 'dead') AND NOT holds_key;

CREATE OR REPLACE FUNCTION walpost.consumer_release(letter_id bigint) RETURNS void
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

-- The replay of an event whose version is out of order accepts that, and the replay of an ignored one opens it again.
-- A selection limits this by setting walpost.replay_reach: 'open' refuses an ignored dead letter, and 'failed' also one that waits for a
-- decision. The caller cannot test that itself, because an operator has no privilege to lock the row.
-- Undoing an ignore accepts no gap: the event waits for its version again.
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

-- Version 12 of schema walpost: the proof of clean-up reads named facts.
-- The facts are functions and not views, because a view of the catalogue could stop pg_upgrade.

CREATE FUNCTION walpost.with_ancestors(outbox regclass) RETURNS TABLE (oid oid, name text)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT t.oid, n.nspname || '.' || t.relname FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
  WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(with_ancestors.outbox)) || with_ancestors.outbox::oid)
$$;
COMMENT ON FUNCTION walpost.with_ancestors IS 'internal: a table, and those that it is a partition of';

-- Which shard does a slot publish? Slot walpost_shard_2_of_4 has shard 2 of 4, and a slot without shards counts as shard 1 of 1.
--
-- A user may have given such a name to a slot without shards. Only its fingerprint shows that, which is the record of its publication in
-- walpost.slot.publication. If that record lists no table, the name counts, so that clean-up waits for the other shards.
CREATE OR REPLACE FUNCTION walpost.shard(slot text) RETURNS TABLE (number integer, count integer)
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

CREATE OR REPLACE FUNCTION walpost.order_number(value text, type oid) RETURNS numeric
LANGUAGE sql STABLE RETURN CASE
  WHEN type = 'timestamptz'::regtype::oid THEN extract(epoch FROM value::timestamptz)
  WHEN type = 'timestamp'::regtype::oid THEN extract(epoch FROM value::timestamp)
  WHEN type IS NOT NULL THEN value::numeric END;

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

-- A row's xmin has only the last 32 bits of its transaction's number. This returns the highest number up to next_xid that ends with them.
CREATE FUNCTION walpost.full_xid(row_xmin xid, next_xid bigint) RETURNS bigint
LANGUAGE sql STABLE RETURN next_xid - ((next_xid - row_xmin::text::bigint) & 4294967295);
COMMENT ON FUNCTION walpost.full_xid IS 'internal: the transaction that wrote a row, with all 64 bits';

REVOKE ALL ON FUNCTION walpost.with_ancestors, walpost.slots_of, walpost.beginnings_of, walpost.past_position, walpost.order_column,
  walpost.bound_number, walpost.number_before, walpost.letter_keys FROM PUBLIC;
-- It only computes. walpost.verdict calls it with the privileges of a user's job, whose grants need not name it.
GRANT EXECUTE ON FUNCTION walpost.full_xid TO PUBLIC;

-- How far has each slot published the table? Returns the slot's position: the LSN that it had confirmed `keep` ago.
-- A slot without a position has a NULL there, and no row may be removed then. Despite its name, the function returns no horizons.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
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

-- Which rows had all slots published `keep` ago? Returns the position of the slowest slot, and the xid of the newest horizon up to there.
-- Each row of an older transaction has committed below that position. xid is NULL if there is no such horizon.
-- It returns no row while a slot holds all rows back.
CREATE OR REPLACE FUNCTION walpost.passed_mark(outbox regclass, keep interval) RETURNS TABLE (lsn pg_lsn, xid xid8)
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
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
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

-- Which rows did each partition hold before it was attached? The stream lacks those. A table without partitions counts as its only one.
-- since_xid, above and order_by are as in walpost.beginnings_of.
CREATE OR REPLACE FUNCTION walpost.partition_coverage(outbox regclass)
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

-- Gathers those answers as the limits that walpost.verdict compares a row with. It returns one row for each partition.
CREATE OR REPLACE FUNCTION walpost.proof(outbox regclass, keep interval, order_by text) RETURNS SETOF walpost.bounds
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
CREATE OR REPLACE FUNCTION walpost.verdict(p walpost.bounds, row_xmin xid, order_by text, event_id text) RETURNS text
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

-- Version 12 of schema walpost: it admits release 0.10.0, which has version 11, and no older one.

-- The default also holds for a new schema, and for one that was restored without its rows.
ALTER TABLE walpost.meta ALTER readable_from SET DEFAULT 11;
UPDATE walpost.meta SET readable_from = DEFAULT;

COMMENT ON COLUMN walpost.slot.noted_epoch IS 'the sequence counts only in this epoch, because recover and skip raise the epoch without setting it';
