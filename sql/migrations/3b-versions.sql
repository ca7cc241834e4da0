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
