-- Returns whether a role is in use for more than schema walpost of this database.
-- $1 the role
SELECT d.datname::text AS database, r.rolsuper
  OR EXISTS (
    SELECT FROM pg_catalog.pg_shdepend s
    WHERE s.refclassid = 'pg_catalog.pg_authid'::pg_catalog.regclass AND s.refobjid = r.oid AND CASE
      -- It has a right in another database, or owns something there.
      WHEN s.dbid NOT IN (0, d.oid) THEN true
      WHEN s.deptype <> 'o' THEN false
      WHEN s.dbid = 0 THEN true
      WHEN s.classid = 'pg_catalog.pg_namespace'::pg_catalog.regclass THEN s.objid IS DISTINCT FROM pg_catalog.to_regnamespace('walpost')
      ELSE (pg_catalog.pg_identify_object(s.classid, s.objid, 0)).schema IS DISTINCT FROM 'walpost'
    END)
  -- A role that has its rights from another one shows its use only by its connections.
  OR EXISTS (SELECT FROM pg_catalog.pg_stat_activity a WHERE a.usesysid = r.oid AND a.datid <> d.oid) AS is_in_use
FROM pg_catalog.pg_roles r, pg_catalog.pg_database d
WHERE r.rolname = $1 AND d.datname = pg_catalog.current_database()
