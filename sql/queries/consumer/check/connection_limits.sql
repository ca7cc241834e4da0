-- Reads how many connections the server takes, and how many this role may open to this database. NULL: any number.
SELECT pg_catalog.current_setting('max_connections')::integer AS of_server,
  CASE WHEN NOT r.rolsuper THEN least(nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1)) END AS of_role
FROM pg_catalog.pg_roles r, pg_catalog.pg_database d
WHERE r.rolname = session_user AND d.datname = pg_catalog.current_database()
