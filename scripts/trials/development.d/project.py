"""An application's folder, role, database and topics, which exist for the length of one framework's steps."""

import os
import re
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness.checks import LIMIT, expect, wait_until
from harness.database import new_database, on_server
from harness.processes import BINARY, WORK, Walpost
from harness.topics import new_topics

DOCS = Path(__file__).parents[3] / "docs/how-to"


def block(language: str, words: str, page: str = "development") -> str:
    """Returns the page's one block in this language that has these words."""
    blocks: list[str] = re.findall(f"^```{language}\n(.*?)^```$", (DOCS / f"{page}.md").read_text("utf-8"), re.DOTALL | re.MULTILINE)
    found = [one for one in blocks if words in one]
    expect(len(found) == 1, f"docs/how-to/{page}.md has {len(found)} blocks of {language} with {words!r} instead of one")
    return found[0]


class Project:
    """Role, database and slot have one random name in the place of `app`, so servers can be shared."""

    def __init__(self, framework: str, cleanup: ExitStack) -> None:
        self.name, self.password = f"develop_{secrets.token_hex(4)}", secrets.token_hex(16)
        self.folder, self.staging, self.publisher_role = WORK / framework, f"{self.name}_staging", f"{self.name}_publisher"
        for role, rights in (self.name, "CREATEDB"), (self.publisher_role, "REPLICATION"):
            on_server(f"CREATE ROLE {role} LOGIN {rights} PASSWORD '{self.password}'")
            cleanup.callback(on_server, f"DROP ROLE {role}")
        for database in self.staging, f"test_{self.name}":
            cleanup.callback(on_server, f"DROP DATABASE IF EXISTS {database} WITH (FORCE)")
        self.database = cleanup.enter_context(new_database(self.name))
        on_server(f"ALTER DATABASE {self.name} OWNER TO {self.name}")
        self.host, self.port = self.database.connection.info.host, str(self.database.connection.info.port)
        self.topics = cleanup.enter_context(new_topics([f"{self.name}.order", f"{self.staging}.order"], partitions=1))
        self.walpost = Walpost(self.folder)
        (self.folder / "bin").mkdir()
        (self.folder / "bin/walpost").symlink_to(BINARY)

    def url(self, role: str, database: str) -> str:
        return f"postgres://{role}:{self.password}@{self.host}:{self.port}/{database}"

    def configure(self, walpost: Walpost, role: str, database: str) -> None:
        outbox = f'[[outbox]]\ntable = "public.outbox"\ntopic = "{database}.{{aggregate_type}}"\nmessages = true'
        walpost.configure(self.url(role, database), f'slot = "{database}"\n{outbox}')

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text, "utf-8")

    def shell(self, commands: str, refusal: str = "") -> None:
        """Runs commands as the application's role. They must succeed, or else fail with the words of `refusal`."""
        commands = re.sub(r"\bstaging\b(?!\.toml)", self.staging, re.sub(r"\bapp\b", self.name, commands))
        env = self.walpost.env | {"PATH": f"{self.folder}/bin:{os.environ['PATH']}", "DATABASE_URL": self.url(self.name, self.name), "PGHOST": self.host,
                                  "PGPORT": self.port, "PGUSER": self.name, "PGPASSWORD": self.password, "PGDATABASE": self.name}
        done = subprocess.run(["bash", "-eo", "pipefail", "-c", commands], cwd=self.folder, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, encoding="utf-8", timeout=LIMIT, check=False)
        with (self.folder / "commands.log").open("a", encoding="utf-8") as log:
            log.write(f"$ {commands}\n{done.stdout}")
        expect(bool(done.returncode) == bool(refusal) and refusal in done.stdout, f"{commands} exited with {done.returncode}: {done.stdout[-1500:]}")

    def insert(self, key: str, database: str = "app") -> None:
        self.shell(f"""psql -X {database} -c "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '{key}', 'Placed')" """)

    @contextmanager
    def publishing(self, walpost: Walpost, slot: str) -> Iterator[None]:
        with walpost.started("run"):
            wait_until("the publisher reads its slot", lambda: on_server("SELECT FROM pg_replication_slots WHERE slot_name = %s AND active", slot))
            yield

    def expect_published(self, walpost: Walpost, database: str, keys: list[str]) -> None:
        """Since the last call, these keys have arrived in this database's topic, perhaps repeatedly, and nothing in the other one."""
        walpost.command("drain")
        found = list(dict.fromkeys((record.topic, record.key) for record in self.topics.read()))
        expect(found == [(f"{database}.order", key.encode()) for key in keys], f"the topics have {found} instead of {keys}")
