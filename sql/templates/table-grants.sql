  -- By the table's owner. `run` reads the WAL alone; `find`, `audit`, `recover`, `replay`, `dead-letters resend`, `init --include-existing` and `check` read the table:
  GRANT USAGE ON SCHEMA {schema} TO {role};
  GRANT SELECT ON {table} TO {role};
  -- Optional. For clean-up (`cleanup.mode = "delete"`); `check` then also names the sequence to grant:
  -- GRANT DELETE ON {table} TO {role};
