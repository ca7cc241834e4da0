-- Version 7 of schema walpost: the consumer's dead letters.

-- As in version 6, but undoing an ignore accepts no gap: the event waits for its version again.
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
