-- Version 3 of schema walpost: requests that a client may repeat.

CREATE TABLE walpost.idempotency_key (
  scope text NOT NULL,
  key text NOT NULL,
  request_sha256 bytea NOT NULL,
  status integer,
  answer text,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (scope, key)
);
CREATE INDEX ON walpost.idempotency_key (expires_at);
COMMENT ON TABLE walpost.idempotency_key IS 'the answers of finished requests; see walpost.idempotency_begin';
COMMENT ON COLUMN walpost.idempotency_key.status IS 'NULL until walpost.idempotency_finish, which comes before the commit';

-- The key commits together with the request's effects, so a crash leaves both or neither, and no key needs a time-out.
CREATE FUNCTION walpost.idempotency_begin(key text, request text, scope text DEFAULT '', keep interval DEFAULT '24 hours',
  OUT state text, OUT status integer, OUT answer text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
#variable_conflict use_variable
DECLARE
  digest bytea := sha256(convert_to(coalesce(request, ''), getdatabaseencoding()));
  stored walpost.idempotency_key;
BEGIN
  IF coalesce(octet_length(key), 0) NOT BETWEEN 1 AND 255 THEN
    RAISE 'an idempotency key must have 1 to 255 bytes' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Refuse the request, or handle it without walpost.idempotency_begin.';
  END IF;
  IF coalesce(octet_length(scope) > 255, true) THEN
    RAISE 'the scope of an idempotency key must be text of at most 255 bytes' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Pass the id of the client, or leave the scope out.';
  END IF;
  IF coalesce(keep <= interval '0', true) THEN
    RAISE 'an idempotency key must be kept for some time' USING ERRCODE = 'invalid_parameter_value',
      HINT = 'Pass a positive interval as keep, or leave it out.';
  END IF;
  -- The first look takes no lock, so that repeats of a finished request do not see each other as running. The second one finds a request
  -- that committed between the first look and the lock.
  FOR look IN 1..2 LOOP
    SELECT * INTO stored FROM walpost.idempotency_key k WHERE (k.scope, k.key) = (scope, key) AND (k.expires_at > clock_timestamp() OR k.status IS NULL);
    IF FOUND THEN
      state := CASE WHEN stored.request_sha256 <> digest THEN 'conflict' WHEN stored.status IS NULL THEN 'running' ELSE 'done' END;
      IF state = 'done' THEN
        SELECT stored.status, stored.answer INTO status, answer;
      END IF;
      RETURN;
    END IF;
    IF look = 1 AND NOT pg_try_advisory_xact_lock(hashtextextended(ARRAY['walpost.idempotency', scope, key]::text, 0)) THEN
      state := 'running';
      RETURN;
    END IF;
  END LOOP;
  -- A conflict is an expired key. Above READ COMMITTED it can also be a row that the snapshot lacks, which is a serialization failure.
  INSERT INTO walpost.idempotency_key VALUES (scope, key, digest, NULL, NULL, clock_timestamp() + keep)
  ON CONFLICT ON CONSTRAINT idempotency_key_pkey DO UPDATE
    SET (request_sha256, status, answer, expires_at) = (excluded.request_sha256, NULL, NULL, excluded.expires_at);
  state := 'new';
END $$;
COMMENT ON FUNCTION walpost.idempotency_begin IS 'state new: handle the request and call walpost.idempotency_finish in this transaction; done: send status and answer; running: try later; conflict: the key belongs to another request';

CREATE FUNCTION walpost.idempotency_finish(key text, status integer, answer text, scope text DEFAULT '') RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
#variable_conflict use_variable
BEGIN
  IF status IS NULL THEN
    RAISE 'the status of an answer must not be NULL' USING ERRCODE = 'invalid_parameter_value', HINT = 'Pass any number, such as 200.';
  END IF;
  IF octet_length(answer) > 1048576 THEN
    RAISE 'the answer has % bytes; at most 1 MiB is stored', octet_length(answer) USING ERRCODE = 'program_limit_exceeded',
      HINT = 'Store the id of the result, and build the answer from that.';
  END IF;
  -- No row without a status is ever committed, so such a row is this transaction's.
  UPDATE walpost.idempotency_key k SET status = status, answer = answer WHERE (k.scope, k.key) = (scope, key) AND k.status IS NULL;
  IF NOT FOUND THEN
    RAISE 'this transaction has no unfinished request with this idempotency key and scope' USING ERRCODE = 'object_not_in_prerequisite_state',
      HINT = 'Call walpost.idempotency_finish once, with the key and scope for which walpost.idempotency_begin returned state new.';
  END IF;
END $$;
COMMENT ON FUNCTION walpost.idempotency_finish IS 'stores the answer that repeats of the request get';

CREATE FUNCTION walpost.idempotency_must_finish() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF EXISTS (SELECT FROM walpost.idempotency_key WHERE (scope, key) = (NEW.scope, NEW.key) AND status IS NULL) THEN
    RAISE 'walpost.idempotency_begin was called without walpost.idempotency_finish' USING ERRCODE = 'invalid_transaction_termination',
      HINT = 'Call both in one transaction, with the work between them; turn autocommit off. To give the request up, roll back.';
  END IF;
  RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER must_finish AFTER INSERT OR UPDATE ON walpost.idempotency_key DEFERRABLE INITIALLY DEFERRED
  FOR EACH ROW WHEN (NEW.status IS NULL) EXECUTE FUNCTION walpost.idempotency_must_finish();

REVOKE ALL ON FUNCTION walpost.idempotency_begin, walpost.idempotency_finish, walpost.idempotency_must_finish FROM PUBLIC;
-- Version 3 of schema walpost: the version guard of consumers.

CREATE TABLE walpost.consumer_version (
  consumer text NOT NULL,
  -- A key may be longer than an index entry.
  key_sha256 bytea NOT NULL,
  version bigint,
  applied_at timestamptz NOT NULL DEFAULT pg_catalog.now(),
  PRIMARY KEY (consumer, key_sha256)
);
CREATE INDEX consumer_version_old ON walpost.consumer_version (consumer, applied_at);
COMMENT ON TABLE walpost.consumer_version IS 'the highest version that walpost consume has applied of each key; an event with a lower one is passed over';
COMMENT ON COLUMN walpost.consumer_version.version IS 'NULL: none was applied yet; the row exists to be locked';
REVOKE ALL ON walpost.consumer_version FROM PUBLIC;
