-- Records how far the publisher has confirmed, and raises the reserve. NULL leaves a column as it is.
-- committed_micros: the commit time of the newest settled row, since 2000
SET LOCAL lock_timeout = '100ms';
UPDATE walpost.slot SET
  confirmed_lsn = coalesce({confirmed}, confirmed_lsn),
  committed_at = coalesce('2000-01-01 00:00:00+00'::timestamptz + {committed_micros}::bigint * interval '1 microsecond', committed_at),
  reserved_lsn = greatest({reserve}, reserved_lsn),
  updated_at = pg_catalog.now()
WHERE slot = {slot} AND epoch = {epoch}
