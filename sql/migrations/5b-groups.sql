-- Version 5 of schema walpost: groups. Each publishes all rows of a table, so clean-up needs all of them.

ALTER TABLE walpost.slot ADD group_name text NOT NULL DEFAULT '';
COMMENT ON COLUMN walpost.slot.group_name IS 'postgres.group; slots of a table exclude and continue each other only within a group';

ALTER TABLE walpost.dead_letter ADD former_group text;
COMMENT ON COLUMN walpost.dead_letter.former_group IS 'the group of its slot when that was uninstalled; NULL: the empty one';

-- As in version 4, with the missing shards of each group.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT s.slot, p.lsn, p.at, s.group_name
    FROM walpost.slot s
      LEFT JOIN LATERAL (
        SELECT s.confirmed_lsn, s.updated_at WHERE horizon.keep <= '0' AND s.confirmed_lsn IS NOT NULL
        UNION ALL (SELECT p.lsn, p.at FROM walpost.passed p WHERE horizon.keep > '0' AND p.slot = s.slot AND p.at <= now() - horizon.keep
          -- Positions of earlier lives count, so that a recovery does not start keep again.
          AND (p.life = s.life
            -- A position above the slot's start and from before its creation was restored from another cluster.
            OR (p.lsn <= s.consistent_point OR p.at > (SELECT m.at FROM walpost.mark m WHERE m.lsn <= s.consistent_point ORDER BY m.lsn DESC LIMIT 1))
              -- A backfill of all rows does start keep again: it may publish old rows for the first time.
              AND NOT EXISTS (SELECT FROM walpost.backfill b
                WHERE b.slot = s.slot AND b.since_xid IS NULL AND b.since_time IS NULL AND b.requested_at > p.at))
          ORDER BY p.at DESC LIMIT 1)
      ) p (lsn, at) ON s.state = 'ready'
        AND s.system_identifier = (SELECT system_identifier::text FROM pg_control_system())
        AND EXISTS (SELECT FROM pg_replication_slots r WHERE r.slot_name = s.slot AND r.database = s.database AND r.wal_status <> 'lost'
          AND r.confirmed_flush_lsn <= s.reserved_lsn)
        AND NOT EXISTS (SELECT FROM walpost.backfill b WHERE b.slot = s.slot AND (b.read_to IS NULL OR b.read_to > coalesce(s.confirmed_lsn, '0/0')))
    -- Slots of the table itself, of one that it is a partition of, or of one of its partitions. A slot without a fingerprint may publish any table.
    WHERE s.publication IS NULL OR NOT jsonb_path_exists(s.publication, '$.**.table') OR EXISTS (
      SELECT FROM (SELECT horizon.outbox AS oid UNION SELECT relid FROM pg_partition_ancestors(horizon.outbox) UNION SELECT relid FROM pg_partition_tree(horizon.outbox)) t
      WHERE jsonb_path_exists(s.publication, '$.**.table ? (@ == $oid)', jsonb_build_object('oid', t.oid::bigint)))
  ), shards AS (
    SELECT n.count, array_agg(n.number) AS numbers, regexp_replace(min(r.slot), '[0-9]+_of_[0-9]+$', '') AS stem
    FROM recorded r, walpost.shard(r.slot) n GROUP BY r.group_name, n.count
  )
  SELECT r.slot, r.lsn, r.at FROM recorded r
  UNION ALL SELECT s.stem || n || '_of_' || s.count, NULL, NULL FROM shards s, generate_series(1, s.count) n WHERE n <> ALL (s.numbers)
$$;

-- Within a group, any slot without shards may have published a row, and so may any set of shards. Such a set has all rows only from its latest
-- beginning on. Slots with different conditions do not have the same rows, so then the latest beginning of all counts. So does the latest one of the
-- groups, because each must have published the row. Shards of one set whose filters differ leave rows out, and cover nothing.
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT t.oid, c.*, s.count, r.group_name, row_number() OVER (PARTITION BY t.oid, r.group_name, s.count ORDER BY c.since_xid DESC, c.slot) AS lateness,
      regexp_replace(f.filter, '( & 2147483647\) % \d+\)), \d+\)', '\1') AS common,
      coalesce(CASE WHEN s.count = 1 THEN f.filter ELSE substring(f.filter FROM ' & 2147483647\) % \d+\), \d+\) AND (.*)\)$') END, '') AS condition
    FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace JOIN walpost.covered c ON c.outbox = n.nspname || '.' || t.relname
      CROSS JOIN walpost.shard(c.slot) s
      LEFT JOIN walpost.slot r ON r.slot = c.slot
      CROSS JOIN LATERAL (SELECT jsonb_path_query_first(r.publication, '$[*] ? (@.table == $oid)', jsonb_build_object('oid', t.oid::bigint)) ->> 'filter' AS filter
        OFFSET 0) f
    WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
      AND c.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  ), of_group AS (
    SELECT DISTINCT ON (w.group_name) w.* FROM recorded w WHERE w.count = 1 OR w.lateness = 1
    ORDER BY w.group_name,
      CASE WHEN (SELECT count(DISTINCT r.condition) > 1 FROM recorded r WHERE r.group_name = w.group_name) THEN w.since_xid END DESC, w.since_xid
  )
  SELECT w.oid, w.outbox, w.since_xid, CASE WHEN w.since_xid = '0' THEN '' ELSE w.above END, w.order_by
  FROM of_group w
  WHERE NOT EXISTS (SELECT FROM recorded r WHERE r.count > 1 GROUP BY r.oid, r.group_name, r.count HAVING count(DISTINCT r.common) > 1)
  ORDER BY w.since_xid DESC LIMIT 1
$$;
