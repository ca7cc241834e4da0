-- Version 4 of schema walpost: shards. Each has only a part of a table's rows, so clean-up needs all of them.

CREATE FUNCTION walpost.shard(slot text) RETURNS TABLE (number integer, count integer)
LANGUAGE sql STABLE ROWS 1 SET search_path = pg_catalog, pg_temp AS $$
  SELECT coalesce(min(m[1]::integer), 1), coalesce(min(m[2]::integer), 1)
  FROM regexp_match(shard.slot, '_shard_([1-9][0-9]?)_of_([1-9][0-9]?)$') m
  WHERE m[1]::integer <= m[2]::integer AND m[2]::integer <= 64
    -- A slot without a shard may have such a name too. While the fingerprint is replaced by a fault, the name decides: that keeps more rows.
    AND NOT EXISTS (SELECT FROM walpost.slot s WHERE s.slot = shard.slot
      AND (s.publication IS NULL OR jsonb_path_exists(s.publication, '$.**.table') AND strpos(s.publication::text, 'hash_array(') = 0))
$$;
COMMENT ON FUNCTION walpost.shard IS 'internal: which shard a slot publishes, by its name and its row filter; 1 of 1 without shards';
REVOKE ALL ON FUNCTION walpost.shard FROM PUBLIC;

-- As in version 2, with a row without a position for each shard that has no slot.
CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT s.slot, p.lsn, p.at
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
    FROM recorded r, walpost.shard(r.slot) n GROUP BY n.count
  )
  SELECT * FROM recorded
  UNION ALL SELECT s.stem || n || '_of_' || s.count, NULL, NULL FROM shards s, generate_series(1, s.count) n WHERE n <> ALL (s.numbers)
$$;

-- Any slot without shards may have published a row, and so may any set of shards. Such a set has all rows only from its latest beginning on.
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT w.oid, w.outbox, w.since_xid, CASE WHEN w.since_xid = '0' THEN '' ELSE w.above END, w.order_by
  FROM (
    SELECT t.oid, c.*, s.count, row_number() OVER (PARTITION BY t.oid, s.count ORDER BY c.since_xid DESC, c.slot) AS lateness
    FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace JOIN walpost.covered c ON c.outbox = n.nspname || '.' || t.relname
      CROSS JOIN walpost.shard(c.slot) s
    WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
      AND c.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  ) w
  WHERE w.count = 1 OR w.lateness = 1
  ORDER BY w.since_xid LIMIT 1
$$;
