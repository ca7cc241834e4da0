DECLARE
  publisher constant text := {role_text};
  caller constant text := pg_catalog.current_setting('role');
  path constant text := pg_catalog.current_setting('search_path');
  owner text;
  installed integer := 0;
  statements text;
  upgrade constant text := {upgrade};
  versions constant text[] := ARRAY[{versions}];
BEGIN
  -- The catalogue needs no privilege, so any role can run this once the schema is up to date.
  IF EXISTS (SELECT FROM pg_catalog.pg_proc WHERE pronamespace = pg_catalog.to_regnamespace('walpost') AND proname = 'schema_version'
      AND pg_catalog.substring(prosrc, '^SELECT ([0-9]+)$')::integer >= {version}) THEN
    RETURN;
  END IF;
  PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);

  -- walpost trusts no schema of another role, because its owner could have walpost run its code.
  owner := coalesce((SELECT pg_get_userbyid(nspowner) FROM pg_namespace WHERE nspname = 'walpost'),
    (SELECT rolname FROM pg_roles WHERE rolname = publisher));
  IF owner IS NULL THEN
    owner := current_user;
    RAISE WARNING 'role % does not exist, so schema walpost belongs to role %, and walpost must run as that role', publisher, owner;
  END IF;
  IF NOT pg_has_role(owner, CASE WHEN current_setting('server_version_num')::integer < 160000 THEN 'MEMBER' ELSE 'SET' END) THEN
    RAISE insufficient_privilege USING MESSAGE = format('role %1$I cannot act as role %2$I, the owner of schema walpost: run walpost init '
      'before this migration, or let a superuser run GRANT %2$I TO %1$I', current_user, owner);
  END IF;
  IF to_regnamespace('walpost') IS NULL THEN
    EXECUTE format('CREATE SCHEMA walpost AUTHORIZATION %I', owner);
  END IF;
  PERFORM set_config('role', owner, true);

  IF to_regclass('walpost.meta') IS NOT NULL THEN
    SELECT version INTO installed FROM walpost.meta m WHERE to_jsonb(m) ? 'readable_from';
  END IF;
  IF installed IS NULL THEN
    RAISE 'schema walpost has no version that this SQL can upgrade: run walpost init before this migration';
  END IF;
  statements := array_to_string(versions[installed + 1 : {version}], chr(10));
  IF installed = 0 AND NOT (SELECT pg_has_role(oid, owner, 'USAGE') FROM pg_roles WHERE rolname = publisher) THEN
    RAISE USING MESSAGE = format('schema walpost belongs to role %I, so role %2$I could not use it: '
      'run ALTER SCHEMA walpost OWNER TO %2$I before this migration', owner, publisher);
  ELSIF installed = 0 THEN
    EXECUTE statements;
    INSERT INTO walpost.meta (version) VALUES ({version});
  ELSIF installed < {version} THEN
    EXECUTE replace(upgrade, '{{statements}}', statements);
  END IF;

  -- The transaction goes on with the next migration.
  PERFORM set_config('role', caller, true), set_config('search_path', path, true);
END
