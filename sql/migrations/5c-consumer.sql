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
