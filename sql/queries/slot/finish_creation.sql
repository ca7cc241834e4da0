-- Records a slot as ready, with its server, its start and its publication. A slot that was made by hand has no row yet.
-- reads_again: the tables whose backfill is repeated once the stream has passed it
WITH timeline AS (
  INSERT INTO walpost.timeline (slot, timeline, first_restart_lsn)
  VALUES ({slot}, {timeline}, (SELECT restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name = {slot}))
  ON CONFLICT (slot) DO UPDATE SET
    timeline = excluded.timeline, first_restart_lsn = excluded.first_restart_lsn, stale_until = NULL, undecodable_after = NULL
), backfill AS (
  -- A backfill must see the rows of all transactions that committed before the slot's start, so it waits for those open now.
  UPDATE walpost.backfill SET open_below = pg_catalog.pg_current_xact_id(), reads_again = outbox = ANY ({reads_again}::text[])
  WHERE slot = {slot} AND read_to IS NULL
)
INSERT INTO walpost.slot AS s (
  slot, state, group_name, system_identifier, database, database_oid, plugin,
  consistent_point, reserved_lsn, publication, publication_name, outboxes, init_takes_messages, life, epoch)
VALUES (
  {slot}, 'ready', {group}, {system_identifier}, {database},
  (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()), 'pgoutput',
  {start}, {start}, {fingerprint}, {publication_name}, {outboxes}, {takes_messages},
  \include parts/first_generation_and_epoch.sql
)
ON CONFLICT (slot) DO UPDATE SET
  state = 'ready', system_identifier = excluded.system_identifier, database = excluded.database,
  database_oid = excluded.database_oid, plugin = excluded.plugin,
  consistent_point = excluded.consistent_point, reserved_lsn = excluded.reserved_lsn,
  publication = excluded.publication, publication_name = excluded.publication_name, outboxes = excluded.outboxes,
  -- Only a new row lacks a start. A recovery must not make walpost.emit fail, whatever its configuration has.
  init_takes_messages = CASE WHEN s.consistent_point IS NULL THEN excluded.init_takes_messages ELSE s.init_takes_messages END,
  confirmed_lsn = NULL, committed_at = NULL, published_before = NULL, repeats_to = NULL, holder = NULL, updated_at = pg_catalog.now()
