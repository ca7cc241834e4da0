-- A slot that has been missing since the server's start, on the same timeline, shows a restore that has begun no timeline. The
-- last ten are kept. Without a replay, the restored WAL has ended between the slot's recorded position and the present one.
UPDATE walpost.timeline t
SET restores = pg_catalog.jsonb_path_query_array(coalesce(t.restores, '[]') || pg_catalog.jsonb_build_object(
  'cluster', s.system_identifier, 'timeline', t.timeline, 'seen_at', s.updated_at, 'started_at', pg_catalog.pg_postmaster_start_time(),
  'kept_below', coalesce(server.replayed, s.confirmed_lsn, s.consistent_point, '0/0'),
  'lost_from', coalesce(server.replayed, pg_catalog.pg_current_wal_insert_lsn())), '$[last - 9 to last]')
FROM walpost.slot s, (
  SELECT
    \include parts/end_of_replay.sql
) AS server (replayed)
WHERE t.slot = {slot} AND s.slot = t.slot AND s.state = 'ready' AND s.updated_at < pg_catalog.pg_postmaster_start_time()
  AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = s.slot)
  AND s.system_identifier = (SELECT system_identifier::text FROM pg_catalog.pg_control_system())
  AND t.timeline =
    \include parts/timeline.sql
;

-- Records the slot as half made. The generation rises, because positions of the earlier slot may come again. The epoch rises, so that
-- a publisher which reconnects compares the new slot with nothing of the old one.
INSERT INTO walpost.slot AS s (slot, state, group_name, life, epoch)
VALUES (
  {slot}, 'creating', {group},
  \include parts/first_generation_and_epoch.sql
)
ON CONFLICT (slot) DO UPDATE SET
  state = 'creating', life = greatest(s.life + 1, excluded.life), epoch = s.epoch + 1,
  confirmed_lsn = NULL, committed_at = NULL, updated_at = pg_catalog.now()
