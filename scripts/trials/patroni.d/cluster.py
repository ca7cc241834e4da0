"""etcd, and two PostgreSQL servers under Patroni."""

import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psycopg

from harness.checks import LIMIT, expect, wait_until
from harness.database import Database
from harness.processes import WORK, free_port, running

PYTHON, PG_BIN = os.environ["HARNESS_PATRONI_PYTHON"], os.environ["HARNESS_PG_BIN"]
PASSWORD = secrets.token_hex(12)
# PostgreSQL refuses to run as root.
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--", "env", "--chdir=/"] if os.getuid() == 0 else []
# Variables of Patroni, etcd or libpq could name another cluster.
ENV = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}
LOOP_WAIT = 2  # Seconds between Patroni's rounds.
SHARED_SETTINGS = {
    "ttl": 20,
    "loop_wait": LOOP_WAIT,
    "retry_timeout": 9,
    "maximum_lag_on_failover": 1 << 30,
    "postgresql": {"use_pg_rewind": True, "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")]},
}


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


class Member:
    """One Patroni with its server. Its name is also that of its physical slot on the other member."""

    process: subprocess.Popen[bytes]

    def __init__(self, name: str, folder: Path, etcd: str, cleanup: ExitStack) -> None:
        self.name, self.address, self.cleanup = name, free_address(), cleanup
        self.file, self.data = folder / f"{name}.yml", folder / name
        api = free_address()
        self.file.write_text(json.dumps({
            "scope": "app",
            "name": name,
            "etcd3": {"host": etcd},
            "restapi": {"listen": api, "connect_address": api, "authentication": {"username": "patroni", "password": PASSWORD}},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": SHARED_SETTINGS, "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": PG_BIN,
                "data_dir": str(self.data),
                "pgpass": str(folder / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres", "password": PASSWORD},
                                   "replication": {"username": "replicator", "password": PASSWORD}},
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
            },
        }))
        self.file.chmod(0o644)
        cleanup.callback(self.stop_server)

    def start(self) -> None:
        self.process = self.cleanup.enter_context(running([*AS_POSTGRES, PYTHON, "-m", "patroni", str(self.file)], WORK / f"{self.name}.log", ENV))

    def stop_server(self) -> None:
        """Ends a server that has outlived its Patroni, without a checkpoint."""
        subprocess.run([*AS_POSTGRES, f"{PG_BIN}/pg_ctl", "stop", "-m", "immediate", "-D", str(self.data)], capture_output=True, timeout=LIMIT, check=False)

    def crash(self) -> None:
        self.process.kill()
        self.process.wait()
        self.stop_server()

    def sql(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with closing(Database(f"postgres://postgres:{PASSWORD}@{self.address}/postgres")) as session:
            return session.sql(statement, *values)

    def wait(self, what: str, query: str, *values: object) -> None:
        """Waits until the server is up and the query returns a row."""
        def has_row() -> bool:
            expect(self.process.poll() is None, f"Patroni exited with {self.process.returncode}; see {self.name}.log")
            try:
                return bool(self.sql(query, *values))
            except psycopg.OperationalError:
                return False

        wait_until(f"{self.name} {what}", has_row)

    def promoted_at(self) -> float:
        """Returns the time at which the server wrote its timeline's history, which is shortly before it accepts writes."""
        return max((self.data / "pg_wal").glob("*.history")).stat().st_mtime

    def set(self, name: str, value: str) -> None:
        self.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        self.sql("SELECT pg_reload_conf()")


class Cluster:
    def __init__(self, cleanup: ExitStack) -> None:
        # User postgres may be unable to enter the repository.
        folder = Path(cleanup.enter_context(TemporaryDirectory(prefix="walpost-patroni-")))
        etcd, peer = free_address(), f"http://{free_address()}"
        command = [*AS_POSTGRES, os.environ["HARNESS_ETCD"], f"--data-dir={folder}/etcd", f"--initial-cluster=default={peer}",
                   f"--listen-client-urls=http://{etcd}", f"--advertise-client-urls=http://{etcd}",
                   f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        if AS_POSTGRES:
            shutil.chown(folder, "postgres")
        cleanup.enter_context(running(command, WORK / "etcd.log", ENV))
        self.primary, self.standby = (Member(name, folder, etcd, cleanup) for name in ("db1", "db2"))
        self.primary.start()
        self.primary.wait("is initialised", "SELECT FROM pg_roles WHERE rolname = 'replicator'")
        self.standby.start()
        self.wait_for_standby()

    def url(self, role: str) -> str:
        return f"postgres://{role}:{PASSWORD}@{self.primary.address},{self.standby.address}/app?target_session_attrs=primary"

    def patronictl(self, *arguments: str, stdin: str = "") -> str:
        command = [*AS_POSTGRES, PYTHON, "-c", "from patroni.ctl import ctl; ctl()", "-c", str(self.primary.file), *arguments]
        done = subprocess.run(command, env=ENV, input=stdin, capture_output=True, encoding="utf-8", timeout=LIMIT, check=False)
        # It exits with 0 also if a member has refused the request.
        expect(done.returncode == 0 and "failed" not in done.stdout.lower(), f"patronictl {arguments[0]}: {done.stdout}{done.stderr}")
        return done.stdout

    def members(self) -> list[dict[str, object]]:
        members: list[dict[str, object]] = json.loads(self.patronictl("list", "-f", "json"))
        return members

    def edit_config(self, yaml: str) -> None:
        self.patronictl("edit-config", "--force", "--apply", "-", stdin=yaml)

    def restart(self, member: Member) -> None:
        self.patronictl("restart", "--force", "app", member.name)

    def configure_and_restart(self, yaml: str) -> None:
        self.edit_config(yaml)
        wait_until("both members need a restart", lambda: all(one.get("Pending restart") for one in self.members()))
        # The standby comes first: it refuses a restart while it copies a new slot.
        for member in (self.standby, self.primary):
            self.restart(member)
        self.wait_for_standby()

    def wait_for_standby(self) -> None:
        self.primary.wait("has a standby", "SELECT FROM pg_stat_replication WHERE application_name = %s AND state = 'streaming'", self.standby.name)

    def wait_for_candidate(self) -> None:
        """Waits until Patroni has noticed the standby, which it does a loop later than PostgreSQL."""
        wait_until("Patroni lists the standby", lambda: any(one["Member"] == self.standby.name and one["State"] == "streaming" for one in self.members()))

    def wait_for_synchronous_standby(self) -> None:
        self.primary.wait("waits for its standby", "SELECT FROM pg_stat_replication WHERE application_name = %s AND sync_state = 'sync'", self.standby.name)
        wait_until("Patroni may promote the standby", lambda: any(one["Role"] == "Sync Standby" for one in self.members()))

    @contextmanager
    def replication_frozen(self) -> Iterator[None]:
        """The standby receives no WAL during the block."""
        [(walsender,)] = self.primary.sql("SELECT pid FROM pg_stat_replication WHERE application_name = %s", self.standby.name)
        os.kill(walsender, signal.SIGSTOP)
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.kill(walsender, signal.SIGCONT)

    def switch_over(self) -> None:
        self.patronictl("switchover", "--force", "--candidate", self.standby.name)

    def wait_for_promotion(self) -> None:
        self.standby.wait("is promoted", "SELECT WHERE NOT pg_is_in_recovery()")
        self.primary, self.standby = self.standby, self.primary
