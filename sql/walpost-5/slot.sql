-- Version 5 of schema walpost: positions that walpost has noted, and changes of shards.

ALTER TABLE walpost.slot ADD noted_in text, ADD noted_epoch bigint, ADD noted_timeline integer,
  ADD outboxes jsonb, ADD takes_messages boolean, ADD turn bigint, ADD init_options text;
COMMENT ON COLUMN walpost.slot.noted_in IS 'the unlogged sequence that has the settled position; a slot beyond it was moved by another program';
COMMENT ON COLUMN walpost.slot.noted_epoch IS 'the sequence counts only in this epoch, because an earlier release does not set it';
COMMENT ON COLUMN walpost.slot.noted_timeline IS 'the sequence counts only on this timeline, because a promotion can leave it unreadable';
COMMENT ON COLUMN walpost.slot.outboxes IS 'the names of the tables that the slot publishes, by their oids';
COMMENT ON COLUMN walpost.slot.takes_messages IS 'whether its last publisher published the events of walpost.emit';
COMMENT ON COLUMN walpost.slot.turn IS 'rises with each hand-over between numbers of shards; the number with the highest one publishes the table';
COMMENT ON COLUMN walpost.slot.init_options IS 'the options of walpost init that chose where the slot begins; its other shards need the same';

UPDATE walpost.slot s SET outboxes = (SELECT pg_catalog.jsonb_object_agg(c.oid::text, n.nspname || '.' || c.relname)
  FROM pg_catalog.jsonb_path_query(s.publication, 'lax $[*].table') t (oid)
    JOIN pg_catalog.pg_class c ON c.oid = (t.oid #>> '{}')::pg_catalog.oid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace);

ALTER TABLE walpost.backfill ADD is_chosen boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.backfill.is_chosen IS 'an operator chose the rows, so they may be of any age; otherwise they are those of a gap';

-- An event is ignored for its table, so a publisher also reads those of other slots.
CREATE INDEX dead_letter_ignored ON walpost.dead_letter (id) WHERE status = 'ignored';

ALTER TABLE walpost.cleanup ADD has_updates boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN walpost.cleanup.has_updates IS 'the statistics have shown an UPDATE of the table; they are lost in a crash, and this is not';

-- Any slot without shards may have published a row, and so may any set of shards. Such a set has all rows only from its latest beginning on.
-- Slots with different conditions do not have the same rows, so then the latest beginning of all counts. Shards of one set whose filters
-- differ leave rows out, and cover nothing.
CREATE OR REPLACE FUNCTION walpost.coverage(outbox regclass) RETURNS TABLE (root oid, name text, since_xid xid8, above text, order_by text)
LANGUAGE sql STABLE ROWS 1 SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
  WITH recorded AS MATERIALIZED (
    SELECT t.oid, c.*, s.count, row_number() OVER (PARTITION BY t.oid, s.count ORDER BY c.since_xid DESC, c.slot) AS lateness,
      regexp_replace(f.filter, '( & 2147483647\) % \d+\)), \d+\)', '\1') AS common,
      coalesce(CASE WHEN s.count = 1 THEN f.filter ELSE substring(f.filter FROM ' & 2147483647\) % \d+\), \d+\) AND (.*)\)$') END, '') AS condition
    FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace JOIN walpost.covered c ON c.outbox = n.nspname || '.' || t.relname
      CROSS JOIN walpost.shard(c.slot) s
      CROSS JOIN LATERAL (SELECT (SELECT jsonb_path_query_first(r.publication, '$[*] ? (@.table == $oid)', jsonb_build_object('oid', t.oid::bigint)) ->> 'filter'
        FROM walpost.slot r WHERE r.slot = c.slot) AS filter) f
    WHERE t.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(coverage.outbox)) || coverage.outbox::oid)
      AND c.slot = ANY (ARRAY(SELECT h.slot FROM walpost.horizon(coverage.outbox) h))
  )
  SELECT w.oid, w.outbox, w.since_xid, CASE WHEN w.since_xid = '0' THEN '' ELSE w.above END, w.order_by
  FROM recorded w
  WHERE (w.count = 1 OR w.lateness = 1)
    AND NOT EXISTS (SELECT FROM recorded r WHERE r.count > 1 GROUP BY r.oid, r.count HAVING count(DISTINCT r.common) > 1)
  ORDER BY CASE WHEN (SELECT count(DISTINCT r.condition) > 1 FROM recorded r) THEN w.since_xid END DESC, w.since_xid LIMIT 1
$$;
