"""The setups of docs/operate/failover.md under Patroni."""

import re
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing
from pathlib import Path
from textwrap import dedent

from cluster import PASSWORD, Cluster
from harness.checks import expect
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

    def configure_by_manual(self, key: str) -> None:
        """Applies the manual's YAML block that has this key."""
        blocks = map(dedent, re.findall(r"```yaml\n(.*?)```", MANUAL.read_text("utf-8"), re.DOTALL))
        [yaml] = [block for block in blocks if f"{key}:" in block.splitlines()]
        self.cluster.configure_and_restart(yaml.replace("walpost", self.name))

    @abstractmethod
    def create_slot(self) -> None: ...

    @abstractmethod
    def wait_until_protected(self) -> None:
        """Waits until the standby has what this setup needs for a promotion."""

    def drop_former_slot(self) -> None:
        standby = self.cluster.standby
        standby.wait("accepts connections", "SELECT")
        if standby.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s AND NOT synced", self.name):
            print(f"        {standby.name} had kept its slot, which is dropped now", flush=True)

    def adopt_standby(self) -> None:
        """Does what is needed once the former primary is a standby."""

    def do_without_standby(self) -> None:
        """Does what is needed to publish while the former primary is down."""


class PatroniSlots(Setup):
    def create_slot(self) -> None:
        self.configure_by_manual("slots")
        self.cluster.primary.wait("has the slot", f"{SLOT} AND NOT active", self.name)
        self.publishers[0].command("init")

    def wait_until_protected(self) -> None:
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

    def wait_until_protected(self) -> None:
        self.cluster.standby.wait("has a copy of the slot", f"{SLOT} AND synced AND NOT temporary AND invalidation_reason IS NULL", self.name)

    def adopt_standby(self) -> None:
        self.drop_former_slot()
        self.cluster.primary.set("synchronized_standby_slots", self.cluster.standby.name)
        # It replaces a sequence that the promotion may have damaged.
        self.publishers[0].command("init")

    def do_without_standby(self) -> None:
        self.cluster.primary.set("synchronized_standby_slots", "")


class AutoRecover(Setup):
    postgres_settings = "auto_recover = true"

    def publisher_url(self) -> str:
        return f"{super().publisher_url()}&connect_timeout=3"

    def create_slot(self) -> None:
        self.configure_by_manual("ignore_slots")
        self.publishers[0].command("init")
        # No publisher runs yet, so both slots are inactive.
        primary = self.cluster.primary
        primary.sql("SELECT pg_create_logical_replication_slot('unnamed', 'pgoutput')")
        # Patroni caches the list of slots, and reads it again after a restart.
        self.cluster.restart(primary)
        self.cluster.wait_for_standby()
        primary.wait("has lost a slot that Patroni does not ignore", f"SELECT WHERE NOT EXISTS ({SLOT})", "unnamed")
        expect(primary.sql(SLOT, self.name), "Patroni has dropped the slot that `ignore_slots:` names")

    def wait_until_protected(self) -> None:
        self.cluster.wait_for_candidate()


class Synchronous(AutoRecover):
    def create_slot(self) -> None:
        super().create_slot()
        self.cluster.edit_config("synchronous_mode: true")

    def wait_until_protected(self) -> None:
        super().wait_until_protected()
        self.cluster.wait_for_synchronous_standby()


SETUPS: dict[str, type[Setup]] = {"slots": PatroniSlots, "failover-slot": FailoverSlot, "auto-recover": AutoRecover, "synchronous": Synchronous}
