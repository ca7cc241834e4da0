-- Names a DELETE trigger of a table or its partitions whose PL/pgSQL function lets no row go. A trigger that decides
-- for each row is not found, because only running it would tell.
-- $1 the table
SELECT t.tgname::text AS name
FROM pg_catalog.pg_trigger t
  JOIN pg_catalog.pg_proc p ON p.oid = t.tgfoid
  JOIN pg_catalog.pg_language l ON l.oid = p.prolang
WHERE t.tgrelid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
  -- In tgtype, 8 stands for DELETE, 2 for BEFORE and 1 for FOR EACH ROW.
  AND t.tgtype & 8 <> 0 AND t.tgenabled IN ('O', 'A') AND t.tgqual IS NULL AND l.lanname = 'plpgsql'
  AND (p.prosrc ~* '^[[:space:]]*BEGIN[[:space:]]+RAISE[[:space:]]+(?![[:space:]]|DEBUG|LOG|INFO|NOTICE|WARNING)'
    -- Without RETURN it can only end in an error.
    OR p.prosrc !~* '[[:<:]]RETURN[[:>:]]'
    -- A trigger that runs before each row skips it by returning NULL, and a DELETE's NEW is NULL.
    OR t.tgtype & 3 = 3 AND p.prosrc !~* '[[:<:]]RETURN[[:>:]](?![[:space:]]+(?:NULL|NEW)[[:space:]]*;)')
ORDER BY 1 LIMIT 1
