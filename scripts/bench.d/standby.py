"""A standby that copies failover slots, or a synchronous one, set up as docs/operate/failover.md says."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from tempfile import TemporaryDirectory
from typing import Any

import psycopg

NAME = "standby"
# PostgreSQL refuses to run as root.
OWNER = "postgres" if os.getuid() == 0 else None


def call(program: str, *arguments: str) -> None:
    subprocess.run([f"{os.environ['BENCH_PG_BIN']}/{program}", *arguments], user=OWNER, group=OWNER, cwd="/", timeout=300, check=True)


@contextmanager
def streaming_standby(postgres: Any, own_settings: str, primary_setting: str) -> Iterator[psycopg.Connection[Any]]:
    """Starts a standby, names it in that setting of the primary, and yields a connection to it."""
    # As an interrupt, so that the server is stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="walpost-standby-") as folder, ExitStack() as cleanup:
        if OWNER:
            shutil.chown(folder, OWNER)
        call("pg_basebackup", "-d", postgres.admin_url, "-D", folder, "--write-recovery-conf", "--create-slot", "--slot", NAME, "--checkpoint=fast")
        settings = f"-h '' -k {folder} -p 5432 {own_settings}"
        call("pg_ctl", "start", "-s", "-D", folder, "-l", f"{folder}/log", "-o", settings)
        cleanup.callback(call, "pg_ctl", "stop", "-s", "-D", folder, "-m", "immediate")
        postgres.set(**{primary_setting: NAME})
        cleanup.callback(postgres.set, **{primary_setting: ""})
        yield cleanup.enter_context(psycopg.connect(host=folder, port=5432, user="postgres", autocommit=True))


def standby_of(postgres: Any) -> AbstractContextManager[psycopg.Connection[Any]]:
    return streaming_standby(postgres, "-c hot_standby_feedback=on -c sync_replication_slots=on", "synchronized_standby_slots")


def synchronous_standby_of(postgres: Any) -> AbstractContextManager[psycopg.Connection[Any]]:
    return streaming_standby(postgres, f"-c cluster_name={NAME}", "synchronous_standby_names")


def has_copy(standby: psycopg.Connection[Any]) -> bool:
    return bool(standby.execute("SELECT 1 FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL").fetchall())
