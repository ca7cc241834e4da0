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

-- A publisher prunes both tables with the marks. A role that reads walpost.backfill may run replays, which tell old rows by these.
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
    -- Until its later check has ended, a slot may have passed a row that it has not published.
    HAVING bool_and(lsn IS NOT NULL AND slot NOT IN (SELECT b.slot FROM walpost.backfill b WHERE b.later_check IS NOT NULL))
  ) slowest
$$;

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
