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
