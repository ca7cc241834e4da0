"""The two ways of docs/operate/failover.md to keep the slot under Patroni."""

import re
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing
from pathlib import Path
from textwrap import dedent

from cluster import PASSWORD, Cluster
from harness.database import Database
from harness.deployment import Deployment
from harness.processes import BINARY
from harness.progress import PASSES_WITHIN

MANUAL = Path(__file__).parents[3] / "docs/operate/failover.md"
SLOT = "SELECT FROM pg_replication_slots WHERE slot_name = %s"


class Setup(Deployment, ABC):
    """A deployment whose application uses the cluster. Its publishers have only the rights of docs/how-to/install.md."""

    # The seconds in which the slot must pass a settled event while the former primary is down.
    alone_within = PASSES_WITHIN

    def __init__(self, cleanup: ExitStack) -> None:
        self.cluster = Cluster(cleanup)
        super().__init__(cleanup, BINARY, 1, "", "")

    def open_source(self, cleanup: ExitStack) -> Database:
        self.cluster.primary.sql("CREATE DATABASE app")
        return cleanup.enter_context(closing(Database(self.cluster.url("postgres"))))

    def publisher_url(self) -> str:
        return self.cluster.url("walpost")

    def install(self) -> None:
        walpost = self.publishers[0]
        for part in (["dba"], ["owner", "--create-table"]):
            self.source.sql(walpost.command("init", "--print-sql", "--as", *part).stdout)
        self.source.sql(f"ALTER ROLE walpost PASSWORD '{PASSWORD}'")
        self.source.close()
        self.create_slot()

    @abstractmethod
    def create_slot(self) -> None: ...

    @abstractmethod
    def wait_for_copy(self) -> None: ...

    def adopt_standby(self) -> None:
        """Does what is needed once the former primary is a standby."""

    def do_without_standby(self) -> None:
        """Does what is needed to publish while the former primary is down."""


class PatroniSlots(Setup):
    def create_slot(self) -> None:
        [yaml] = [block for block in re.findall(r"```yaml\n(.*?)```", MANUAL.read_text("utf-8"), re.DOTALL) if "pgoutput" in block]
        self.cluster.configure_and_restart(dedent(yaml).replace("walpost:", f"{self.name}:"))
        self.cluster.primary.wait("has the slot", f"{SLOT} AND NOT active", self.name)
        self.publishers[0].command("init")

    def wait_for_copy(self) -> None:
        [(lsn,)] = self.cluster.primary.sql("SELECT pg_current_wal_lsn()")
        self.cluster.standby.wait("advances its copy of the slot", f"{SLOT} AND confirmed_flush_lsn >= %s::pg_lsn", self.name, lsn)


class FailoverSlot(Setup):
    postgres_settings = "failover_slot = true"
    # While no copy of a failover slot is visible, the manual allows 45 to 90 s.
    alone_within = 100

    def create_slot(self) -> None:
        # Patroni sets primary_slot_name and the dbname in primary_conninfo.
        self.cluster.configure_and_restart("postgresql: {parameters: {wal_level: logical, sync_replication_slots: 'on', hot_standby_feedback: 'on'}}")
        self.publishers[0].command("init")
        self.cluster.primary.set("synchronized_standby_slots", self.cluster.standby.name)

    def wait_for_copy(self) -> None:
        self.cluster.standby.wait("has a copy of the slot", f"{SLOT} AND synced AND NOT temporary AND invalidation_reason IS NULL", self.name)

    def adopt_standby(self) -> None:
        self.cluster.standby.wait("accepts connections", "SELECT")
        self.cluster.standby.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s AND NOT synced", self.name)
        self.cluster.primary.set("synchronized_standby_slots", self.cluster.standby.name)
        # It replaces a sequence that the promotion may have damaged.
        self.publishers[0].command("init")

    def do_without_standby(self) -> None:
        self.cluster.primary.set("synchronized_standby_slots", "")


SETUPS: dict[str, type[Setup]] = {"slots": PatroniSlots, "failover-slot": FailoverSlot}
