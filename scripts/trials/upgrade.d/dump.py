"""A real pg_dump that keeps its snapshot, and its lock on each table, for the length of a `with` block."""

import os
import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from harness.checks import LIMIT, expect
from harness.database import Database

# More than pipe and socket hold, so the dump stands still until its output is read.
BALLAST = "CREATE TABLE IF NOT EXISTS ballast AS SELECT repeat('x', 1000000) FROM generate_series(1, 50)"
HOLDS_LOCKS = """
SELECT FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database() AND application_name = 'pg_dump'
  AND backend_xmin IS NOT NULL AND relation = 'walpost.meta'::regclass"""


@contextmanager
def dumping(database: Database) -> Iterator[None]:
    database.sql(BALLAST)
    parts = conninfo_to_dict(database.url)
    # Other users can see a process's arguments.
    password = {"PGPASSWORD": str(parts.pop("password"))} if "password" in parts else {}
    with subprocess.Popen(["pg_dump", make_conninfo("", **parts)], stdout=subprocess.PIPE, env=os.environ | password) as dump:
        try:
            assert dump.stdout
            # It locks all tables before it writes anything.
            expect(select.select([dump.stdout], [], [], LIMIT)[0] and database.sql(HOLDS_LOCKS), "pg_dump has not begun")
            yield
            expect(database.sql(HOLDS_LOCKS), "pg_dump has lost its snapshot or its locks")
            dump.communicate(timeout=LIMIT)
            expect(dump.returncode == 0, f"pg_dump exited with {dump.returncode}")
        finally:
            dump.kill()
    print("ok      pg_dump kept its snapshot and locks meanwhile, and then finished", flush=True)
