"""Tuned Debezium with exactly-once, which needs distributed Kafka Connect. One worker serves all runs, so its JVM stays warm."""

import json
import os
import re
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import debezium
from publisher import free_port

WAIT_SECONDS = 180


class Connect:
    def __init__(self, bench: Any) -> None:
        self.bench, self.port, self.log = bench, free_port(), bench.work / "debezium.log"
        settings = debezium.TUNED_WORKER | {"group.id": "connect", "exactly.once.source.support": "enabled"}
        for store in ("config", "offset", "status"):
            settings |= {f"{store}.storage.topic": f"connect-{store}", f"{store}.storage.replication.factor": 1}
        settings |= {"offset.storage.partitions": 1, "status.storage.partitions": 1}
        worker = debezium.fill("worker.properties", bench.work, settings, BROKERS=bench.kafka.brokers, PORT=self.port, WORK=bench.work)
        # A distributed worker would take this for a setting of its offsets topic.
        worker.write_text(re.sub(r"offset\.storage\.file\.filename=.*\n", "", worker.read_text()))
        logging = f"-Dlog4j2.configurationFile={os.environ['BENCH_ROOT']}/scripts/kafka/log4j2.properties"
        java = ["java", debezium.HEAP, "-cp", f"{os.environ['BENCH_DEBEZIUM']}/*", logging]
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen([*java, "org.apache.kafka.connect.cli.ConnectDistributed", worker], stdout=log, stderr=log)

    def request(self, method: str, path: str, body: dict[str, str] | None = None) -> bool:
        """Returns False if the worker is still starting or rebalancing."""
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", data, {"Content-Type": "application/json"}, method=method)
        try:
            urllib.request.urlopen(request, timeout=WAIT_SECONDS).close()
        except urllib.error.HTTPError as error:
            if error.code not in (404, 409, 503):
                raise SystemExit(f"bench: Kafka Connect refused {method} {path}: {error.read().decode()}") from error
            return False
        except OSError:
            return False
        return True

    def wait(self, what: str, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"bench: Kafka Connect did not {what}; its log is {self.log}")
            time.sleep(0.25)

    @contextmanager
    def publishing(self, slot: str, topic: str) -> Iterator[int]:
        """Runs a connector, and yields the worker's process id. An idle connector would take CPU from the next run, so it is deleted."""
        postgres = self.bench.postgres
        parts = postgres.parts
        # A transaction for each poll is the boundary with the least latency.
        settings = debezium.TUNED_CONNECTOR | {"name": slot, "exactly.once.support": "required", "transaction.boundary": "poll"}
        server = {"HOST": parts["host"], "PORT": parts["port"], "USER": parts["user"], "PASSWORD": parts["password"], "DATABASE": parts["dbname"]}
        file = debezium.fill("connector.properties", self.bench.work, settings, SLOT=slot, TOPIC=topic, **server)
        config = dict(line.split("=", 1) for line in file.read_text().splitlines() if not line.startswith("#"))
        self.wait("take the connector", lambda: self.request("PUT", f"/connectors/{slot}/config", config))
        yield self.process.pid
        self.wait("delete the connector", lambda: self.request("DELETE", f"/connectors/{slot}"))
        self.wait("release the slot", lambda: not postgres.one("SELECT active FROM pg_replication_slots WHERE slot_name = %s", slot))

    def close(self) -> None:
        debezium.stop(self.process)
