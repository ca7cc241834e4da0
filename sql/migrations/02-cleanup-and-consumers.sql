-- Version 2 of schema walpost: clean-up and recovery.

ALTER TABLE walpost.covered ADD COLUMN order_by text;
COMMENT ON COLUMN walpost.covered.order_by IS 'the column that above is a value of; NULL: not recorded';

ALTER TABLE walpost.cleanup ADD COLUMN order_by text, ADD COLUMN succeeded_at timestamptz NOT NULL DEFAULT pg_catalog.now();
COMMENT ON COLUMN walpost.cleanup.order_by IS 'the column that low and removed_to are values of; NULL: not recorded';
COMMENT ON COLUMN walpost.cleanup.succeeded_at IS 'when the last pass ended that was complete and not held back; before the first one, when this row was made';

CREATE TABLE walpost.covered_partition (
  partition oid PRIMARY KEY,
  -- The result of walpost.attached. It changes if the partition is attached again, and this row is then void.
  attached pg_catalog.xid8 NOT NULL,
  -- As in walpost.covered. 0: the rows that the partition held were published from the table, or given up.
  since_xid pg_catalog.xid8 NOT NULL,
  above text,
  order_by text
);
COMMENT ON TABLE walpost.covered_partition IS 'which rows each partition may have held before it was attached; the stream does not contain them';
REVOKE ALL ON walpost.covered_partition FROM PUBLIC;

-- A partition also joins the outbox when a partitioned table above it is attached.
CREATE OR REPLACE FUNCTION walpost.attached(partition oid) RETURNS xid8
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
  SELECT (max(walpost.writer(i.xmin)::text::bigint) + 1)::text::xid8 FROM pg_inherits i
  WHERE i.inhrelid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(attached.partition)) || attached.partition)
$$;

CREATE OR REPLACE FUNCTION walpost.horizon(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (slot text, lsn pg_lsn, at timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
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
$$;

-- The row of walpost.covered that applies to a table or partition. Any of several slots may have published a row, so the earliest one counts.
CREATE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT t.oid, c.outbox, c.since_xid, CASE WHEN c.since_xid = '0' THEN '' ELSE c.above END, c.order_by
  FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace JOIN walpost.covered c ON c.outbox = n.nspname || '.' || t.relname
  WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
    AND c.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  ORDER BY c.since_xid LIMIT 1
$$;
COMMENT ON FUNCTION walpost.coverage IS 'internal: which rows an outbox table may have held before its first slot';

-- One row for each table that stores rows of the outbox. Reads pg_inherits, because pg_partition_tree also returns partitions that the
-- statement's snapshot does not show as attached.
CREATE FUNCTION walpost.partition_coverage(outbox regclass)
RETURNS TABLE (partition oid, attached xid8, since_xid xid8, above text, order_by text, is_recorded boolean)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH RECURSIVE tree (oid) AS (
    SELECT partition_coverage.outbox::oid
    UNION ALL SELECT i.inhrelid FROM tree t JOIN pg_inherits i ON i.inhparent = t.oid
      WHERE (SELECT c.relispartition FROM pg_class c WHERE c.oid = i.inhrelid)
  ), leaf AS MATERIALIZED (
    SELECT t.oid, walpost.attached(t.oid) AS attached,
      -- No DDL updates the catalogue rows of system columns.
      (SELECT walpost.writer(a.xmin) FROM pg_attribute a WHERE a.attrelid = t.oid AND a.attnum = -1) AS created
    FROM tree t WHERE (SELECT c.relkind <> 'p' FROM pg_class c WHERE c.oid = t.oid)
  )
  SELECT l.oid, l.attached, coalesce(r.since_xid, l.attached, '0'),
    CASE WHEN r.partition IS NOT NULL THEN r.above
      -- The table's own coverage includes what was attached before the slot.
      WHEN l.attached IS NULL OR l.attached <= (SELECT c.since_xid FROM walpost.coverage(partition_coverage.outbox) c) THEN ''
      -- Created as a partition, or attached by the transaction that created it: since_xid excludes what that one wrote.
      WHEN l.attached::text::bigint = l.created::text::bigint + 1 THEN '' END,
    r.order_by, r.partition IS NOT NULL
  FROM leaf l LEFT JOIN walpost.covered_partition r ON r.partition = l.oid AND r.attached = l.attached
$$;
COMMENT ON FUNCTION walpost.partition_coverage IS 'internal: which rows each partition of an outbox table may have held before it was attached';

-- No row: a slot holds all rows back. xid is NULL if no mark of this cluster lies at or below lsn.
CREATE FUNCTION walpost.passed_mark(outbox regclass, keep interval) RETURNS TABLE (lsn pg_lsn, xid xid8)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT h.lsn, (SELECT m.xid FROM walpost.mark m
    WHERE m.lsn <= h.lsn AND m.xmin = m.written_by::xid AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn)
    ORDER BY m.lsn DESC LIMIT 1)
  FROM (SELECT min(lsn) AS lsn FROM walpost.horizon(passed_mark.outbox, passed_mark.keep) HAVING bool_and(lsn IS NOT NULL)) h
$$;
COMMENT ON FUNCTION walpost.passed_mark IS 'internal: the LSN that every slot of an outbox table had passed that long ago, and the transaction of the last mark there';

-- A message has no row, and any role may write one that is malformed. So its dead letter does not count.
CREATE FUNCTION walpost.nameless_letter(outbox regclass) RETURNS bigint
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT d.id FROM walpost.dead_letter d WHERE d.event_id IS NULL AND d.order_by IS NULL
    AND d.outbox IN (SELECT n.nspname || '.' || t.relname FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
      WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(nameless_letter.outbox)) || nameless_letter.outbox::oid))
    AND d.status IN ('pending', 'replaying', 'held', 'dead') AND NOT EXISTS (SELECT FROM jsonb_object_keys(d.raw) k WHERE k LIKE 'walpost.%')
  LIMIT 1
$$;
COMMENT ON FUNCTION walpost.nameless_letter IS 'internal: an open dead letter whose row cannot be identified; it holds all rows of the table back';

CREATE OR REPLACE FUNCTION walpost.published(outbox regclass, keep interval DEFAULT '0') RETURNS TABLE (after xid8, before xid8)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  SELECT greatest(c.since_xid, walpost.attached(published.outbox),
      -- One range serves all partitions, so it begins after the last one that may have been attached with rows.
      (SELECT p.since_xid FROM walpost.partition_coverage(published.outbox) p WHERE p.above IS DISTINCT FROM '' ORDER BY p.since_xid DESC LIMIT 1)),
    m.xid
  FROM walpost.coverage(published.outbox) c, walpost.passed_mark(published.outbox, published.keep) m
  WHERE m.xid > c.since_xid AND walpost.nameless_letter(published.outbox) IS NULL
$$;

-- The proof that a row may be removed has two parts, for speed. walpost.proof reads the bookkeeping once for a statement. walpost.verdict
-- compares a row with the result; it and walpost.order_number have no subquery and no SET clause, so the planner inlines them.

CREATE TYPE walpost.bounds AS (
  partition oid,
  outbox text,
  -- Transaction numbers of 64 bits. The next one completes the 32 bits of a row's xmin.
  next_xid bigint,
  -- Rows of older transactions may precede the slot or the partition.
  since_xid bigint,
  -- Rows of older transactions are published, or dead letters. NULL: no row may be removed.
  published_xid bigint,
  -- The same, as of keep ago.
  old_xid bigint,
  -- The type of order_by, if it is a number or a time.
  order_type oid,
  -- Rows up to this order_by may precede the slot or the partition, whatever their xmin. NULL: none does. Infinity: any may.
  above numeric,
  -- Rows up to this order_by are older than keep, whatever their xmin.
  old_number numeric,
  -- The event ids and values of order_by of open dead letters, as keys; they spare most rows a look-up. NULL: there are too many.
  letter_keys jsonb
);
COMMENT ON TYPE walpost.bounds IS 'what walpost.proof passes to walpost.verdict; only partition is meant for your statements';

CREATE FUNCTION walpost.order_number(value text, type oid) RETURNS numeric
LANGUAGE sql STABLE RETURN CASE
  WHEN type = 1184 THEN extract(epoch FROM value::timestamptz)
  WHEN type = 1114 THEN extract(epoch FROM value::timestamp)
  WHEN type IS NOT NULL THEN value::numeric END;
COMMENT ON FUNCTION walpost.order_number IS 'internal: a value of order_by as a number';

CREATE FUNCTION walpost.has_open_letter(outbox text, event_id text, order_by text) RETURNS boolean
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT EXISTS (SELECT FROM walpost.dead_letter d WHERE d.event_id = has_open_letter.event_id AND d.outbox IN (has_open_letter.outbox, '')
      AND d.status IN ('pending', 'replaying', 'held', 'dead'))
    OR EXISTS (SELECT FROM walpost.dead_letter d WHERE d.order_by = has_open_letter.order_by AND d.outbox IN (has_open_letter.outbox, '')
      AND d.status IN ('pending', 'replaying', 'held', 'dead'))
$$;
COMMENT ON FUNCTION walpost.has_open_letter IS 'internal: whether a row has an open dead letter';

CREATE FUNCTION walpost.proof(outbox regclass, keep interval, order_by text) RETURNS SETOF walpost.bounds
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH covered AS MATERIALIZED (
    SELECT * FROM walpost.coverage(proof.outbox)
  ), ordering AS MATERIALIZED (
    -- Other types may hold random values.
    SELECT a.attnum, a.atttypid FROM pg_attribute a
    WHERE a.attrelid = (SELECT root FROM covered) AND a.attname = proof.order_by AND a.atttypid IN (20, 21, 23, 1114, 1184, 1700)
  ), numbers AS MATERIALIZED (
    SELECT m.lsn, (m.numbers ->> s.oid::text)::numeric AS number
    FROM walpost.mark m, (SELECT q.seqrelid AS oid FROM pg_depend d JOIN pg_sequence q ON q.seqrelid = d.objid
      WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = (SELECT root FROM covered) AND d.refobjsubid = (SELECT attnum FROM ordering)
        AND d.classid = d.refclassid AND d.deptype IN ('a', 'i') AND q.seqincrement > 0 AND NOT q.seqcycle LIMIT 1) s
    WHERE m.numbers ? s.oid::text
  ), old AS MATERIALIZED (
    SELECT * FROM walpost.passed_mark(proof.outbox, proof.keep)
  ), letters AS MATERIALIZED (
    SELECT ARRAY[d.event_id, d.order_by] AS keys FROM walpost.dead_letter d
    WHERE d.outbox IN ((SELECT name FROM covered), '') AND d.status IN ('pending', 'replaying', 'held', 'dead') LIMIT 1001
  )
  SELECT p.partition, c.name, pg_snapshot_xmax(pg_current_snapshot())::text::bigint,
    CASE WHEN c.since_xid IS NULL THEN 9223372036854775807 ELSE greatest(c.since_xid, p.since_xid)::text::bigint END,
    (SELECT m.xid::text::bigint FROM walpost.passed_mark(proof.outbox, '0') m
      WHERE m.xid > (SELECT since_xid FROM covered) AND walpost.nameless_letter(proof.outbox) IS NULL),
    (SELECT xid::text::bigint FROM old),
    o.atttypid,
    (SELECT max(coalesce(CASE WHEN b.order_by = proof.order_by THEN walpost.order_number(b.above, o.atttypid) END, 'Infinity'))
      FROM (VALUES (c.above, c.order_by), (p.above, p.order_by)) b (above, order_by) WHERE b.above IS DISTINCT FROM ''),
    -- The sequence's value at the last mark that every slot had passed keep ago; a lower one if the sequence was restarted since.
    (SELECT min(number) FROM numbers WHERE lsn >= (SELECT max(lsn) FROM numbers WHERE lsn <= (SELECT lsn FROM old))),
    CASE WHEN (SELECT count(*) FROM letters) <= 1000
      THEN (SELECT coalesce(jsonb_object_agg(k, NULL::int), '{}') FROM letters, unnest(keys) k WHERE k IS NOT NULL) END
  FROM walpost.partition_coverage(proof.outbox) p LEFT JOIN covered c ON true LEFT JOIN ordering o ON true
$$;
COMMENT ON FUNCTION walpost.proof IS 'the first argument of walpost.verdict, for each partition of an outbox table; join on partition = tableoid';

-- A rewrite or an UPDATE gives a row a new xmin, but no new order_by. So xmin alone proves that a row is published, either proves its age,
-- and both must show that the stream contained it.
CREATE FUNCTION walpost.verdict(p walpost.bounds, row_xmin xid, order_by text, event_id text) RETURNS text
LANGUAGE sql STABLE RETURN CASE
  WHEN p.next_xid - ((p.next_xid - row_xmin::text::bigint) & 4294967295) >= p.since_xid
    AND (p.next_xid - ((p.next_xid - row_xmin::text::bigint) & 4294967295) < p.published_xid
      AND (p.next_xid - ((p.next_xid - row_xmin::text::bigint) & 4294967295) < p.old_xid
        OR walpost.order_number(order_by, p.order_type) <= p.old_number)) IS NOT true THEN 'not_old_enough'
  WHEN (p.letter_keys IS NULL OR p.letter_keys ?| ARRAY[event_id, order_by]) AND walpost.has_open_letter(p.outbox, event_id, order_by) THEN 'with_letter'
  WHEN p.next_xid - ((p.next_xid - row_xmin::text::bigint) & 4294967295) >= p.since_xid
    AND (p.above IS NULL OR walpost.order_number(order_by, p.order_type) > p.above) THEN 'removable'
  ELSE 'before_slot' END;
COMMENT ON FUNCTION walpost.verdict IS 'whether a row of an outbox table may be removed: removable, not_old_enough, with_letter or before_slot';

-- Roles that may clean up with version 1 get the same rights on the new objects.
DO $$
DECLARE
  functions text := 'walpost.coverage, walpost.partition_coverage, walpost.passed_mark, walpost.nameless_letter, '
    'walpost.order_number, walpost.has_open_letter, walpost.proof, walpost.verdict';
  grantee regrole;
  rights text;
BEGIN
  EXECUTE pg_catalog.format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', functions);
  FOR grantee IN SELECT a.grantee FROM pg_catalog.pg_proc p, pg_catalog.aclexplode(p.proacl) a
    WHERE p.oid = 'walpost.published(regclass, interval)'::pg_catalog.regprocedure AND a.grantee <> 0
  LOOP
    EXECUTE pg_catalog.format('GRANT EXECUTE ON FUNCTION %s TO %s', functions, grantee);
  END LOOP;
  FOR grantee, rights IN SELECT a.grantee, CASE a.privilege_type WHEN 'UPDATE' THEN 'INSERT, UPDATE, DELETE' ELSE 'SELECT' END
    FROM pg_catalog.pg_class c, pg_catalog.aclexplode(c.relacl) a
    WHERE c.oid = 'walpost.covered'::pg_catalog.regclass AND a.grantee <> 0 AND a.privilege_type IN ('SELECT', 'UPDATE')
  LOOP
    EXECUTE pg_catalog.format('GRANT %s ON walpost.covered_partition TO %s', rights, grantee);
  END LOOP;
END $$;
-- Version 2 of schema walpost: consumers.

-- Type walpost.event stays as it is: running consumers, and functions of users, make its values from eight fields.

ALTER TABLE walpost.inbox ADD key_hash integer;
COMMENT ON COLUMN walpost.inbox.key_hash IS 'of the record''s key, to tell another event with this id from a repeat; NULL: no key, or not known';

ALTER TABLE walpost.consumer_dead_letter ADD halt_reason text;
COMMENT ON COLUMN walpost.consumer_dead_letter.halt_reason IS 'dead_letters.guard stopped the consumer here; it does not start until this dead letter is replayed or ignored';

-- A dead letter that only an operator can end is dead.
UPDATE walpost.consumer_dead_letter SET status = 'dead' WHERE status = 'pending' AND next_retry_at IS NULL;
-- Version 2 of schema walpost: transactions whose rows are not published.

ALTER TABLE walpost.slot ADD quiet_key uuid NOT NULL DEFAULT pg_catalog.gen_random_uuid();
COMMENT ON COLUMN walpost.slot.quiet_key IS 'tells a message of walpost.quiet from one that another role wrote; a role that can read it can make its transactions quiet';

CREATE FUNCTION walpost.quiet() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  written regclass;
BEGIN
  -- The publisher sends rows as they arrive, so the message cannot take back earlier ones.
  IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
    SELECT l.relation INTO written FROM pg_locks l
    WHERE l.pid = pg_backend_pid() AND l.mode = 'RowExclusiveLock' AND pg_stat_get_xact_tuples_inserted(l.relation) > 0
      AND EXISTS (SELECT FROM walpost.slot s, (SELECT l.relation AS oid UNION SELECT relid FROM pg_partition_ancestors(l.relation)) t
        WHERE jsonb_path_exists(s.publication, '$.**.table ? (@ == $oid)', jsonb_build_object('oid', t.oid::bigint)))
    LIMIT 1;
  END IF;
  IF written IS NOT NULL THEN
    RAISE WARNING 'rows that this transaction inserted into % before its first call of walpost.quiet() are published', written
      USING HINT = 'If they must not be, roll back and call walpost.quiet() first.';
  END IF;
  -- Twice: the server orders a message by the LSN of its end and a row by that of its start. So a row that directly follows, in another
  -- subtransaction, may be sent first.
  PERFORM pg_logical_emit_message(true, 'walpost.quiet', s.quiet_key::text) FROM walpost.slot s, generate_series(1, 2) n ORDER BY n;
END $$;
COMMENT ON FUNCTION walpost.quiet IS 'rows that this transaction inserts into outbox tables from now on are not published';
REVOKE ALL ON FUNCTION walpost.quiet FROM PUBLIC;
