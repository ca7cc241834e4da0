-- By the owner of database {database}:
GRANT CONNECT ON DATABASE {database} TO {role};
-- The owner of table {table} needs CREATE on the database to create the publication; revoke it afterwards:
-- GRANT CREATE ON DATABASE {database} TO {owner};
-- By the table's owner. `run` reads the WAL alone; `recover`, `replay`, `dead-letters resend`, `init --include-existing` and `check` read the table:
GRANT USAGE ON SCHEMA {schema} TO {role};
GRANT SELECT ON {table} TO {role};
-- Optional, by the table's owner. For clean-up (`cleanup.mode = "delete"`); `walpost check` then also names the sequence to grant:
-- GRANT DELETE ON {table} TO {role};
