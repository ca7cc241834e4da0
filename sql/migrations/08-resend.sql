-- Version 8 of schema walpost: its version.

CREATE OR REPLACE FUNCTION walpost.schema_version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 8';
-- Version 8 of schema walpost: a resend takes the place of its event's dead letter.
--
-- A resend is a row of walpost.dead_letter without a position. Its original is the newest earlier row of the same event that has
-- one. The publisher sends no original while its resend waits, and sets it to ignored when the resend is published.

-- As in version 1. It also accepts an original that its resend has closed, because scripts resend and then ignore.
CREATE OR REPLACE FUNCTION walpost.ignore(id bigint, reason text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  allowed text[] := ARRAY['pending', 'dead', 'held'];
BEGIN
  IF coalesce(btrim(reason), '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('cannot ignore dead letter %s without a reason', ignore.id);
  END IF;
  IF EXISTS (SELECT FROM walpost.dead_letter d WHERE d.id = ignore.id AND d.status = 'replaying'
      AND coalesce(d.acted_at, d.last_failed_at, d.committed_at) < clock_timestamp() - interval '1 minute') THEN
    allowed := allowed || 'replaying'::text;
  END IF;
  -- The lock comes first, because the publisher may be closing it.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.id = ignore.id FOR UPDATE;
  IF l.status = 'ignored' AND l.position_lsn IS NOT NULL AND EXISTS (
      SELECT FROM (SELECT * FROM walpost.dead_letter d WHERE d.event_id = l.event_id OFFSET 0) r
      WHERE r.position_lsn IS NULL AND r.id > l.id AND r.slot = l.slot AND r.outbox IN (l.outbox, '') AND r.status = 'resolved') THEN
    allowed := allowed || 'ignored'::text;
  END IF;
  PERFORM walpost.seize(ignore.id, 'ignored', allowed);
  UPDATE walpost.dead_letter d SET status = 'ignored', next_retry_at = NULL, acted_by = session_user, acted_at = clock_timestamp()
  WHERE d.id = ignore.id RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'ignore', jsonb_build_object('reason', reason));
  RETURN l.status;
END $$;

-- Setting walpost.outbox names the event's table, because several tables may use the same id.
--
-- If the first dead letter of the original's key has an open resend, this one is held. The publisher releases the resends of a key
-- one by one, in the order of their originals. An earlier release leaves them held.
CREATE OR REPLACE FUNCTION walpost.resend(event_id text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  l walpost.dead_letter%ROWTYPE;
  original walpost.dead_letter%ROWTYPE;
  older walpost.dead_letter%ROWTYPE;
  slots text[];
  -- Without a table the publisher searches for the event, and refuses it if several tables have it.
  wanted text := nullif(current_setting('walpost.outbox', true), '');
  tables text[];
  first_id bigint;
  behind bigint;
BEGIN
  IF coalesce(resend.event_id, '') = '' THEN
    RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'resend needs an event id';
  END IF;
  SELECT array_agg(s.slot ORDER BY s.slot) INTO slots FROM walpost.slot s;
  IF current_setting('walpost.slot', true) = ANY (slots) THEN
    slots := ARRAY[current_setting('walpost.slot')];
  END IF;
  -- One at a time for each event, so that a concurrent call sees the dead letter of the first one. The server has room for only
  -- a few thousand advisory locks, so the original's row serves where there is one.
  SELECT * INTO original FROM walpost.dead_letter o WHERE o.id = (
    SELECT max(d.id) FROM (SELECT * FROM walpost.dead_letter e WHERE e.event_id = resend.event_id OFFSET 0) d
    WHERE d.slot = ANY (slots) AND d.position_lsn IS NOT NULL AND (wanted IS NULL OR d.outbox = wanted)) FOR UPDATE;
  IF NOT FOUND THEN
    PERFORM pg_advisory_xact_lock(hashtext('walpost.resend'), hashtext(resend.event_id));
  END IF;
  IF wanted IS NULL THEN
    SELECT array_agg(DISTINCT d.outbox ORDER BY d.outbox) INTO tables FROM walpost.dead_letter d
    WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.outbox <> '';
    IF cardinality(tables) > 1 THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('event %s is in several tables: %s; name one: SET walpost.outbox = %L',
        resend.event_id, array_to_string(tables, ', '), tables[1]);
    END IF;
  END IF;
  IF original.status IN ('pending', 'held', 'dead') THEN
    SELECT d.id INTO first_id FROM walpost.dead_letter d
    WHERE d.slot = original.slot AND sha256(d.key) = sha256(original.key) AND d.key = original.key AND d.topic = original.topic
      AND d.status IN ('pending', 'replaying', 'held', 'dead') AND d.position_lsn IS NOT NULL
    ORDER BY d.life, d.position_lsn, d.position_ordinal LIMIT 1;
    -- After a change of the mapping it can wait behind another key. A held original is itself the first if its own resend has failed.
    SELECT f.id INTO behind FROM walpost.dead_letter f
    WHERE f.id IN (first_id, original.held_behind) AND (f.id <> original.id OR f.status = 'held') AND EXISTS (
      SELECT FROM (SELECT * FROM walpost.dead_letter d WHERE d.event_id = f.event_id OFFSET 0) r
      WHERE r.position_lsn IS NULL AND r.id > f.id AND r.slot = f.slot AND r.outbox IN (f.outbox, '')
        AND r.status IN ('pending', 'replaying', 'held', 'dead'))
    ORDER BY f.life, f.position_lsn, f.position_ordinal LIMIT 1;
  END IF;
  -- Already being published, or waiting for an older event of its key that nobody has resent.
  SELECT * INTO l FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND d.status IN ('held', 'replaying')
    AND (wanted IS NULL OR d.outbox IN (wanted, '')) AND (behind IS NULL OR d.id <> original.id) ORDER BY d.status, d.id DESC LIMIT 1;
  IF FOUND THEN
    PERFORM walpost.refuse(l.id, l.status, l.held_behind, l.acted_by, l.acted_at, 'resent');
  END IF;
  -- The event's own dead letter has more data than that of an earlier resend.
  SELECT * INTO older FROM walpost.dead_letter d WHERE d.event_id = resend.event_id AND d.slot = ANY (slots) AND (wanted IS NULL OR d.outbox IN (wanted, ''))
  ORDER BY d.error_class = 'resend' NULLS FIRST, d.id DESC LIMIT 1;
  IF NOT FOUND THEN
    IF slots IS NULL THEN
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = 'no slot publishes from this database';
    ELSIF cardinality(slots) = 1 THEN
      older.slot := slots[1];
    ELSE
      RAISE EXCEPTION USING ERRCODE = 'P0001', MESSAGE = format('several slots publish from this database: %s', array_to_string(slots, ', ')),
        HINT = 'Select the slot: SET walpost.slot = ''name''.';
    END IF;
  END IF;
  INSERT INTO walpost.dead_letter AS d (slot, outbox, event_id, topic, status, held_behind, error_class, acted_by, acted_at)
  VALUES (older.slot, coalesce(wanted, ''), resend.event_id, coalesce(older.topic, ''), CASE WHEN behind IS NULL THEN 'replaying' ELSE 'held' END,
    nullif(behind, original.id), 'resend', session_user, clock_timestamp())
  RETURNING d.* INTO l;
  PERFORM walpost.acted(l, 'resend', NULL);
  RETURN l.status;
END $$;
