-- An expression for the search_path that the role has without walpost's start-up options. A trigger may name tables
-- without a schema, so a DELETE puts this path behind pg_catalog and the outbox's schema. The path is set while the
-- statement runs, so it does not affect the statement's own names.
-- The start-up options hide the value in postgresql.conf, so the built-in default takes its place.
coalesce((
  SELECT pg_catalog.substr(c, pg_catalog.length('search_path=') + 1)
  FROM pg_catalog.pg_db_role_setting s, pg_catalog.unnest(s.setconfig) AS c
  WHERE pg_catalog.starts_with(c, 'search_path=')
    AND s.setrole IN (0, (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = session_user))
    AND s.setdatabase IN (0, (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))
  ORDER BY s.setrole DESC, s.setdatabase DESC LIMIT 1
), '"$user", public')
