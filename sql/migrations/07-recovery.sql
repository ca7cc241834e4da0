-- Version 7 of schema walpost: its version.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 7';
-- Version 7 of schema walpost: dead letters after a change of the mapping, and the summaries of errors.

ALTER TABLE walpost.dead_letter ADD former_topic text, ADD former_key bytea, ADD from_table boolean;
COMMENT ON COLUMN walpost.dead_letter.source_row IS 'the types and order of the row''s columns, and their values unless raw has them';
COMMENT ON COLUMN walpost.dead_letter.mapped_by IS 'a hash of the table''s settings; NULL if the dead letter is not known to follow them';
COMMENT ON COLUMN walpost.dead_letter.former_topic IS 'the topic before the mapping changed';
COMMENT ON COLUMN walpost.dead_letter.former_key IS 'the key before the mapping changed';

-- A setting, like walpost.outbox, so that the privilege on walpost.resend covers it.
ALTER TABLE walpost.dead_letter ALTER from_table SET DEFAULT nullif(pg_catalog.current_setting('walpost.from_table', true), '')::boolean;
COMMENT ON COLUMN walpost.dead_letter.from_table IS 'whether a resend publishes the row in the outbox table, and never a stored copy';

-- A dead letter that cannot follow the mapping keeps its place among those of its former key. Both indexes are usually empty.
CREATE INDEX dead_letter_stranded ON walpost.dead_letter (slot, pg_catalog.sha256(coalesce(former_key, key)), life, position_lsn, position_ordinal)
  WHERE mapped_by IS NULL AND status IN ('pending', 'replaying', 'held', 'dead');
CREATE INDEX dead_letter_former ON walpost.dead_letter (slot, pg_catalog.sha256(former_key), life, position_lsn, position_ordinal)
  WHERE former_key IS NOT NULL AND status IN ('pending', 'replaying', 'held', 'dead');

ALTER TABLE walpost.dead_letter ADD error_summary text;
ALTER TABLE walpost.consumer_dead_letter ADD error_summary text;
COMMENT ON COLUMN walpost.dead_letter.error_summary IS 'error_text without what it quotes of the event; NULL: all of it is private';
COMMENT ON COLUMN walpost.consumer_dead_letter.error_summary IS 'error_text without what it quotes of the event; NULL: all of it is private';

-- A role with privileges on single columns gets them on the new columns of the same kind.
DO $$
DECLARE
  granted record;
BEGIN
  FOR granted IN SELECT a.privilege_type, n.added, n.relation, a.grantee::pg_catalog.regrole
    FROM (VALUES ('walpost.dead_letter', 'key', 'former_topic, former_key'), ('walpost.dead_letter', 'error_text', 'error_summary, from_table'),
        ('walpost.consumer_dead_letter', 'error_text', 'error_summary')) n (relation, known, added)
      JOIN pg_catalog.pg_attribute c ON c.attrelid = n.relation::pg_catalog.regclass AND c.attname = n.known, pg_catalog.aclexplode(c.attacl) a
    WHERE a.grantee <> 0
  LOOP
    EXECUTE pg_catalog.format('GRANT %s (%s) ON %s TO %s', granted.privilege_type, granted.added, granted.relation, granted.grantee);
  END LOOP;
END $$;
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
-- Version 7 of schema walpost: what `recover` needs to keep a slot.

ALTER TABLE walpost.slot ADD streamed_xid bigint, ADD streamed_epoch bigint, ADD repeats_to pg_catalog.pg_lsn;
COMMENT ON COLUMN walpost.slot.streamed_xid IS 'older transactions had ended when a check found the publication unchanged, so the stream lacks none of their rows';
COMMENT ON COLUMN walpost.slot.streamed_epoch IS 'streamed_xid counts only in this epoch';
COMMENT ON COLUMN walpost.slot.repeats_to IS 'up to here the stream may bring events that have a dead letter of an earlier generation';
-- Version 7 of schema walpost: exactly-once delivery.

ALTER TABLE walpost.slot ADD once_epochs bigint, ADD last_once_epoch bigint;
COMMENT ON COLUMN walpost.slot.once_epochs IS 'take-overs with guarantee = "exactly-once"; any other rise of the epoch ends the trust in earlier receipts';
COMMENT ON COLUMN walpost.slot.last_once_epoch IS 'the epoch that the last of those take-overs began';
