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
