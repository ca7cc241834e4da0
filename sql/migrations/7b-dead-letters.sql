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
