-- Version 6 of schema walpost: the cluster and database that each position belongs to.

ALTER TABLE walpost.slot ADD database_oid oid, ADD published_before timestamptz;
COMMENT ON COLUMN walpost.slot.database_oid IS 'positions and oids count only in this database of the cluster; 0: the row was restored from a dump';
COMMENT ON COLUMN walpost.slot.published_before IS 'what the restored marks showed: transactions that first wrote before this time were published';
UPDATE walpost.slot SET database_oid = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database());

ALTER TABLE walpost.backfill ADD reads_again boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.backfill.reads_again IS 'the slot may lack rows, so the table is read once more when the slot has passed read_to';

-- As in version 5. A slot that has the table's name with another oid, as after a restore, holds all rows back until it is recovered.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH related AS MATERIALIZED (
    -- The table itself, those that it is a partition of, and its partitions.
    SELECT array_agg(c.oid::bigint) AS oids, array_agg(n.nspname || '.' || c.relname) AS names
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = ANY (ARRAY(SELECT horizon.outbox::oid UNION SELECT relid FROM pg_partition_ancestors(horizon.outbox) UNION SELECT relid FROM pg_partition_tree(horizon.outbox)))
  ), recorded AS MATERIALIZED (
    SELECT s.slot, p.lsn, p.at, s.group_name
    FROM walpost.slot s CROSS JOIN related t
      CROSS JOIN LATERAL (SELECT s.system_identifier = (SELECT system_identifier::text FROM pg_control_system()) AS is_local,
        -- A slot without a fingerprint may publish any table.
        s.publication IS NULL OR NOT jsonb_path_exists(s.publication, '$.**.table')
          OR jsonb_path_exists(s.publication, '$.**.table ? (@ == $oids[*])', jsonb_build_object('oids', t.oids)) AS has_oid OFFSET 0) k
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
      ) p (lsn, at) ON s.state = 'ready' AND k.is_local AND k.has_oid
        AND EXISTS (SELECT FROM pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = current_database() AND r.wal_status <> 'lost'
          AND r.confirmed_flush_lsn <= s.reserved_lsn)
        AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.reads_again OR b.read_to > coalesce(s.confirmed_lsn, '0/0')))
    WHERE CASE WHEN NOT k.is_local THEN s.outboxes IS NULL ELSE k.has_oid END OR jsonb_path_query_array(s.outboxes, '$.*') ?| t.names
  ), shards AS (
    SELECT n.count, array_agg(n.number) AS numbers, regexp_replace(min(r.slot), '[0-9]+_of_[0-9]+$', '') AS stem
    FROM recorded r, walpost.shard(r.slot) n GROUP BY r.group_name, n.count
  )
  SELECT r.slot, r.lsn, r.at FROM recorded r
  UNION ALL SELECT s.stem || n || '_of_' || s.count, NULL, NULL FROM shards s, generate_series(1, s.count) n WHERE n <> ALL (s.numbers)
$$;
-- Version 6 of schema walpost: its version outlasts a dump without rows. Each later version replaces this function.

CREATE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 6';
COMMENT ON FUNCTION walpost.schema_version IS 'the version of this schema, from which walpost init restores the row of walpost.meta';
REVOKE ALL ON FUNCTION walpost.schema_version FROM PUBLIC;
-- Version 6 of schema walpost: the publisher's dead letters.

ALTER TABLE walpost.dead_letter ADD source_row jsonb, ADD mapped_by bigint;
COMMENT ON COLUMN walpost.dead_letter.source_row IS 'the row that the record was made of; NULL if raw has it, or an earlier version stored the record';
COMMENT ON COLUMN walpost.dead_letter.mapped_by IS 'a hash of the table''s settings; a publisher with other settings maps the row again';

-- A role that may read the rows in column raw may also read these.
DO $$
DECLARE
  grantee regrole;
BEGIN
  FOR grantee IN SELECT a.grantee FROM pg_catalog.pg_attribute c, pg_catalog.aclexplode(c.attacl) a
    WHERE c.attrelid = 'walpost.dead_letter'::pg_catalog.regclass AND c.attname = 'raw' AND a.grantee <> 0 AND a.privilege_type = 'SELECT'
  LOOP
    EXECUTE pg_catalog.format('GRANT SELECT (source_row, mapped_by) ON walpost.dead_letter TO %s', grantee);
  END LOOP;
END $$;
-- Version 6 of schema walpost: the consumer's identities and held events.

CREATE TABLE walpost.consumer_scope (
  consumer text PRIMARY KEY,
  plain_scope text
);
COMMENT ON TABLE walpost.consumer_scope IS 'for handler http: the scope whose event ids are sent without a suffix; a change would change Idempotency-Keys';
COMMENT ON COLUMN walpost.consumer_scope.plain_scope IS 'NULL: none, because several scopes had used plain ids before this row was written';
REVOKE ALL ON walpost.consumer_scope FROM PUBLIC;

DO $$
DECLARE
  grantee regrole;
BEGIN
  FOR grantee IN SELECT a.grantee FROM pg_catalog.pg_class c, pg_catalog.aclexplode(c.relacl) a
    WHERE c.oid = 'walpost.consumer_position'::pg_catalog.regclass AND a.grantee NOT IN (0, c.relowner) AND a.privilege_type = 'UPDATE'
  LOOP
    EXECUTE pg_catalog.format('GRANT SELECT, INSERT, UPDATE, DELETE ON walpost.consumer_scope TO %s', grantee);
  END LOOP;
END $$;

-- After a dead letter is closed, or has begun to wait for a version: the next one of its aggregate no longer waits.
-- Statistics from before an incident make the indexes of open dead letters look empty, and the planner would read them whole.
-- So each statement has either a key, or an id and no condition that such an index matches.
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
    AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' AND coalesce(o.scope = closed.scope, true)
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
          AND o.status IN ('pending', 'replaying', 'held', 'dead') AND o.error_code IS DISTINCT FROM 'version_gap' GROUP BY o.scope)
      SELECT n.id FROM first n WHERE NOT EXISTS (SELECT FROM first o WHERE o.id < n.id AND coalesce(o.scope = n.scope, true)));
  END IF;
  UPDATE walpost.consumer_dead_letter n SET status = 'replaying', replaying_since = clock_timestamp(), held_behind = NULL
  WHERE n.id = ANY (candidates) AND n.status IS NOT DISTINCT FROM 'held';
END $$;
-- Version 6 of schema walpost: replay and ignore for a selection.

-- The replay of an event whose version is out of order accepts that, and the replay of an ignored one opens it again.
-- A selection limits this by setting walpost.replay_reach: 'open' refuses an ignored dead letter, and 'failed' also one that waits for a
-- decision. The caller cannot test that itself, because an operator has no privilege to lock the row.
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
  SELECT d.id, d.consumer, d.key, d.scope, d.version, d.error_code, d.status, d.is_accepted INTO l
  FROM walpost.consumer_dead_letter d WHERE d.id = consumer_replay.id;
  IF reach = 'failed' AND l.error_code IN ('older_than_inbox', 'version_gap', 'version_late') THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('dead letter %s has code %s: replay it by its id or its code', l.id, l.error_code);
  END IF;
  IF coalesce(l.error_code, '') NOT IN ('version_gap', 'version_late') THEN
    RETURN walpost.consumer_act(id, 'replay', allowed, 'replaying', '{}');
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
