-- Begins the next epoch, and returns it. Nothing beyond the slot's position is reserved yet: the stream may have to wait for another
-- reader, and what that one confirms must show.
-- sequence: the unlogged sequence for the settled position, if one can be used; hosts: those of postgres.url

-- This lock waits for the transactions in which the predecessor has proved its epoch.
SELECT FROM walpost.slot WHERE slot = {slot} FOR UPDATE;

WITH server (timeline) AS (
  SELECT
    \include parts/timeline.sql
), recorded AS (
  INSERT INTO walpost.timeline AS t (hosts, slot, timeline, cluster, cluster_since, taken_on, taken_since, first_restart_lsn)
  SELECT {hosts}::text[], slot, server.timeline, system_identifier, pg_catalog.now(), server.timeline, pg_catalog.now(),
    (SELECT restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name = {slot})
  FROM walpost.slot, server WHERE slot = {slot} AND epoch = {epoch}
  ON CONFLICT (slot) DO UPDATE SET
    hosts = excluded.hosts, timeline = excluded.timeline, cluster = excluded.cluster, taken_on = excluded.taken_on,
    cluster_since = CASE WHEN t.cluster = excluded.cluster THEN t.cluster_since ELSE excluded.cluster_since END,
    taken_since = CASE WHEN t.cluster = excluded.cluster AND t.taken_on = excluded.taken_on THEN t.taken_since ELSE excluded.taken_since END,
    -- Releases before schema version 12 did not record it when they created the slot.
    first_restart_lsn = coalesce(t.first_restart_lsn, excluded.first_restart_lsn),
    stale_until = CASE WHEN t.timeline < excluded.timeline THEN pg_catalog.pg_current_wal_lsn() ELSE t.stale_until END
  WHERE (t.hosts, t.timeline, t.cluster, t.taken_on) IS DISTINCT FROM (excluded.hosts, excluded.timeline, excluded.cluster, excluded.taken_on)
    OR t.first_restart_lsn IS NULL
)
UPDATE walpost.slot SET
  epoch = epoch + 1, updated_at = pg_catalog.now(), holder = pg_catalog.current_setting('application_name'),
  outboxes = {outboxes}, takes_messages = {takes_messages}, reserved_lsn = {start},
  -- The rows after the start come again. Should the slot be lost meanwhile, recovery begins there.
  confirmed_lsn = CASE WHEN confirmed_lsn > {start} THEN {start} ELSE confirmed_lsn END,
  noted_in = coalesce({sequence}, noted_in),
  noted_timeline = CASE WHEN {sequence}::text IS NULL THEN noted_timeline ELSE (SELECT timeline FROM server) END,
  noted_epoch = CASE WHEN pg_catalog.setval({sequence}::pg_catalog.regclass, {start_bytes}::bigint) IS NOT NULL THEN epoch + 1 END,
  once_epochs = CASE WHEN {is_exactly_once}::boolean THEN coalesce(once_epochs, 0) + 1 ELSE once_epochs END,
  last_once_epoch = CASE WHEN {is_exactly_once}::boolean THEN epoch + 1 ELSE last_once_epoch END
WHERE slot = {slot} AND epoch = {epoch}
RETURNING epoch
