"""A database, an application's role, a topic and a publisher that exist for the length of one example."""

import json
import secrets
import subprocess
from contextlib import ExitStack
from pathlib import Path

from harness.checks import wait_until
from harness.database import new_database, on_server
from harness.processes import Walpost
from harness.topics import Record, new_topics


class Stage:
    """Database, role, slot and the prefix of the topic all have one random name, so servers can be shared."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.name, self.password, self.folder, self.cleanup = f"produce_{secrets.token_hex(4)}", secrets.token_hex(16), folder, cleanup
        self.walpost = Walpost(folder)
        # Beside other tests, a port that is free now may be taken before the publisher starts.
        self.walpost.env["WALPOST_HTTP__LISTEN"] = "127.0.0.1:0"
        self.log = cleanup.enter_context((folder / "log").open("ab"))
        on_server(f"CREATE ROLE {self.name} LOGIN PASSWORD '{self.password}'")
        cleanup.callback(on_server, f"DROP ROLE {self.name}")
        self.database = cleanup.enter_context(new_database(self.name))
        self.topic = cleanup.enter_context(new_topics([f"{self.name}.order"]))
        self.sql = self.database.sql
        self.sql("SET search_path = public")

    def spawn_application(self, command: list[str]) -> subprocess.Popen[bytes]:
        server = self.database.connection.info
        env = self.walpost.env | {"PGHOST": server.host, "PGPORT": str(server.port), "PGDATABASE": self.name, "PGUSER": self.name, "PGPASSWORD": self.password}
        process = subprocess.Popen(command, cwd=self.folder, env=env, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def start_publisher(self, messages: bool) -> None:
        self.walpost.configure(self.database.url, f"""slot = "{self.name}"
[[outbox]]
table = "public.outbox"
topic = "{self.name}.{{aggregate_type}}"
messages = {json.dumps(messages)}""")
        self.walpost.command("init", "--create-table")
        self.cleanup.enter_context(self.walpost.started("run"))
        is_read = f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{self.name}' AND active"
        wait_until("the publisher reads its slot", lambda: self.sql(is_read))

    def published(self) -> list[Record]:
        """Waits until all committed events are published, and returns the whole topic, each partition in its order."""
        self.walpost.command("drain")
        return self.topic.read()
