-- Brings version 6 of the older numbering to version 1. Tables and functions stay the same objects, so that rights on them and
-- users' views of them stay too. The caller puts in the statements of walpost.sql, each made to pass over or replace what exists.

ALTER TABLE walpost.meta ADD readable_from integer;
UPDATE walpost.meta SET version = 1, readable_from = 1;
ALTER TABLE walpost.slot ADD halted jsonb, DROP CONSTRAINT slot_state_check;
ALTER TABLE walpost.mark ADD numbers jsonb, ADD written_by pg_catalog.xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id();
ALTER TABLE walpost.dead_letter ADD order_by text;
DROP INDEX walpost.dead_letter_open, walpost.dead_letter_event, walpost.dead_letter_status;
DROP FUNCTION walpost.refuse(walpost.dead_letter, text);

{version_1}

DO $$
DECLARE
  top bigint := pg_catalog.pg_current_xact_id()::text::bigint;
  place pg_catalog.pg_lsn;
  statement text;
BEGIN
  -- A mark counts if it names the transaction that wrote it, and no other mark has that one: so each gets a subtransaction.
  -- Marks that came from another cluster are left as they are, and do not count.
  FOR place IN SELECT lsn FROM walpost.mark WHERE EXISTS (
    SELECT FROM walpost.slot WHERE system_identifier = (SELECT system_identifier::text FROM pg_catalog.pg_control_system()))
  LOOP
    BEGIN
      UPDATE walpost.mark SET at = at WHERE lsn = place;
      UPDATE walpost.mark SET written_by = (top + ((xmin::text::bigint - top) & 4294967295))::text::pg_catalog.xid8 WHERE lsn = place;
    EXCEPTION WHEN OTHERS THEN RAISE;
    END;
  END LOOP;

  FOR statement IN
    -- Only the new functions: a user may have granted an old one to everybody.
    SELECT pg_catalog.format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', p.oid::pg_catalog.regprocedure) FROM pg_catalog.pg_proc p
    WHERE p.pronamespace = 'walpost'::pg_catalog.regnamespace
      AND p.proname NOT IN ('replay', 'ignore', 'resend', 'emit', 'emit_bytes')
    UNION ALL
    -- Publishers and monitors need on the new tables of a slot what they have on walpost.slot.
    SELECT pg_catalog.format('GRANT %s ON walpost.backfill, walpost.passed, walpost.covered, walpost.cleanup TO %s', a.privilege_type,
      CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::pg_catalog.regrole::text END)
    FROM pg_catalog.pg_class c, pg_catalog.aclexplode(c.relacl) a
    WHERE c.oid = 'walpost.slot'::pg_catalog.regclass AND a.grantee <> c.relowner
  LOOP
    EXECUTE statement;
  END LOOP;
END $$;

-- State backfilling was an `init --include-existing` or a `recover` that had not ended; confirmed_lsn was the position to repeat from.
-- It becomes a request, which `walpost run` carries out.
INSERT INTO walpost.backfill (slot, outbox, reason, since_xid, open_below)
SELECT s.slot, n.nspname || '.' || c.relname, CASE WHEN s.confirmed_lsn IS NULL THEN 'backfill' ELSE 'recover' END,
  (SELECT m.xid FROM walpost.mark m WHERE m.lsn <= s.confirmed_lsn AND m.xmin = m.written_by::pg_catalog.xid ORDER BY m.lsn DESC LIMIT 1),
  pg_catalog.pg_current_xact_id()
FROM walpost.slot s, pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
WHERE s.state = 'backfilling'
  AND c.oid IN (SELECT (t #>> '{}')::pg_catalog.oid FROM pg_catalog.jsonb_path_query(s.publication, '$.**.table') t);
UPDATE walpost.slot SET state = CASE WHEN consistent_point IS NULL THEN 'creating' ELSE 'ready' END, confirmed_lsn = NULL
WHERE state = 'backfilling';
ALTER TABLE walpost.slot ADD CHECK (state IN ('creating', 'ready'));
