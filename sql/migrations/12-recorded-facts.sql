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
COMMENT ON COLUMN walpost.timeline.stale_until IS 'the end of the WAL when a publisher took over a stale slot';
COMMENT ON COLUMN walpost.timeline.undecodable_after IS 'the position at which the server has failed to decode that slot';
