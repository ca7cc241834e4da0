"""The walk of docs/how-to/move.md under load: from a running Debezium to walpost, and back."""

import json
import secrets
from pathlib import Path

from connect import Worker, database_settings
from harness.checks import LIMIT, Failure, wait_until
from harness.database import Database, new_database
from harness.processes import Walpost
from harness.topics import Topics, new_topics
from load import TABLE, Arrivals, Load, writing
from shapes import PARTITIONS
from walpost import import_connector

NAME = "move"
# Events that each publisher must have published under load before the next step.
EVENTS = 2000


def connector_config(database: Database, tag: str) -> dict[str, str]:
    """Returns a usual configuration. Its key is JSON, so a publisher that ignores the converter chooses other partitions."""
    return database_settings(database.url) | {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "topic.prefix": tag,
        "slot.name": tag,
        "publication.autocreate.mode": "filtered",
        "snapshot.mode": "no_data",
        "table.include.list": "public.outbox",
        "key.converter": "org.apache.kafka.connect.json.JsonConverter",
        "value.converter": "org.apache.kafka.connect.json.JsonConverter",
        "value.converter.schemas.enable": "false",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.route.topic.replacement": f"{tag}.${{routedByValue}}",
        "transforms.outbox.table.expand.json.payload": "true",
        "transforms.outbox.table.fields.additional.placement": "type:header:eventType,created_at:header",
    }


class Walk:
    def __init__(self, worker: Worker, walpost: Walpost, load: Load, topics: Topics, config: dict[str, str]) -> None:
        self.worker, self.walpost, self.load, self.topics, self.config = worker, walpost, load, topics, config
        self.slot, self.arrivals = config["slot.name"], Arrivals()

    def catch_up(self, publisher: str, more: int = EVENTS) -> None:
        """Waits until `more` new events are committed, and then until all committed events have arrived."""
        least = self.load.count() + more
        wait_until(f"{more} more events are committed", lambda: self.load.count() >= least)
        committed = self.load.committed()

        def have_arrived() -> bool:
            if failure := self.worker.failure(NAME):
                raise Failure(f"Debezium stops: {failure}")
            self.arrivals.add(self.topics.read())
            return committed <= self.arrivals.first.keys()

        wait_until(f"{publisher} has published every committed event", have_arrived)
        print(f"{publisher}: all {len(committed)} events so far have arrived, in order per key; {self.arrivals.repeats} repeats so far", flush=True)

    def reconfigure(self, changes: dict[str, str]) -> None:
        self.config |= changes
        self.worker.request("PUT", f"/connectors/{NAME}/config", self.config)

    def prepare(self, seconds: int) -> None:
        self.reconfigure({"message.prefix.exclude.list": "walpost.*"})
        self.catch_up("Debezium")
        if not import_connector(self.walpost, self.config, self.worker):
            raise Failure(f"walpost import-debezium refuses the connector; see {self.walpost.folder}")
        self.walpost.command("check")
        report = json.loads(self.walpost.command("shadow", "--for", f"{seconds}s", "--json", seconds=seconds + LIMIT).stdout)
        if not 0 < report["events"] == report["same"]:
            raise Failure(f"walpost shadow does not find every event the same: {report}")
        print(f"shadow: {report['events']} events in {seconds} s, 0 differences", flush=True)

    def take_over(self) -> None:
        with self.walpost.started("init", "--from-slot", self.slot, "--timeout", f"{LIMIT}s") as init:
            wait_until("init asks to stop the connector", lambda: init.poll() is not None or "Stop the connector now" in self.walpost.log.read_text("utf-8"))
            self.worker.request("PUT", f"/connectors/{NAME}/stop")
            if init.wait(LIMIT) != 0:
                raise Failure(f"walpost init --from-slot exited with {init.returncode}; see {self.walpost.log}")
        # Judged before the way back, on which Debezium would publish whatever walpost has lost.
        with self.walpost.started("run", "--exit-on-stop"):
            self.catch_up("walpost")
            self.walpost.command("drain")

    def go_back(self) -> None:
        self.reconfigure({"slot.name": f"{self.slot}_before_walpost"})
        self.worker.request("PUT", f"/connectors/{NAME}/resume")
        self.catch_up("Debezium again")
        self.walpost.command("uninstall", "--yes")
        self.catch_up("Debezium, after walpost uninstall")


def move(worker: Worker, work: Path, seconds: int) -> None:
    """Raises Failure unless every committed event arrives, and no other."""
    tag = f"parity{secrets.token_hex(4)}"
    with new_database(tag) as database, new_topics([f"{tag}.order"], PARTITIONS) as topics:
        database.sql(TABLE)
        config = connector_config(database, tag)
        with worker.connector(NAME, config):
            wait_until("Debezium reads its slot", lambda: database.sql(f"SELECT 1 FROM pg_stat_replication r, pg_replication_slots s "
                                                                       f"WHERE r.pid = s.active_pid AND slot_name = '{tag}' AND r.state = 'streaming'"))
            with writing(database) as load:
                walk = Walk(worker, Walpost(work / NAME), load, topics, config)
                walk.prepare(seconds)
                walk.take_over()
                walk.go_back()
            walk.catch_up("Debezium, after the load", 0)
        if extra := walk.arrivals.first.keys() - load.committed():
            raise Failure(f"{len(extra)} events arrived that were never committed, such as {min(extra)}")
