"""A worker of Kafka Connect for Debezium's connectors. One worker serves all runs, so that its JVM stays warm."""

import atexit
import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from publisher import free_port

WAIT_SECONDS = 180
# The name of the worker that runs the JDBC sink, which needs the libraries of an earlier version.
SINK = "debezium-sink"
# Its default is a quarter of the machine's memory, which would be measured instead.
HEAP = "-Xmx1g"
# What `debezium-tuned` adds to the two files: a poll of 2 ms instead of 500, larger batches, and an idempotent producer as ours is.
TUNED_CONNECTOR = {"poll.interval.ms": 2, "max.batch.size": 8192, "max.queue.size": 32768}
TUNED_WORKER = {
    "producer.linger.ms": 1,
    "producer.batch.size": 65536,
    "producer.enable.idempotence": "true",
    "producer.max.in.flight.requests.per.connection": 5,
}
# Only a distributed worker offers exactly-once. A transaction for each poll is the boundary with the least latency.
EXACTLY_ONCE_CONNECTOR = {"exactly.once.support": "required", "transaction.boundary": "poll"}
EXACTLY_ONCE_WORKER = {
    "group.id": "connect",
    "exactly.once.source.support": "enabled",
    **{f"{store}.storage.topic": f"connect-{store}" for store in ("config", "offset", "status")},
    **{f"{store}.storage.replication.factor": 1 for store in ("config", "offset", "status")},
    "offset.storage.partitions": 1,
    "status.storage.partitions": 1,
}

Settings = dict[str, object]


def read_settings(name: str, values: Mapping[str, object]) -> Settings:
    """Returns a file of the folder `debezium`, with the values in place of their @NAMES@."""
    text = (Path(__file__).parent / "debezium" / name).read_text()
    for key, value in values.items():
        text = text.replace(f"@{key}@", str(value))
    lines = (line.partition("=") for line in text.splitlines() if not line.startswith("#"))
    return {key: value for key, _, value in lines}


class Connect:
    def __init__(self, bench: Any, peer: str, is_exactly_once: bool = False) -> None:
        self.bench, self.port, self.log = bench, free_port(), bench.work / f"{peer}.log"
        self.source_settings: Settings = {}
        settings = read_settings("worker.properties", {"BROKERS": bench.kafka.brokers, "PORT": self.port, "WORK": bench.work})
        if peer == "debezium-tuned":
            settings |= TUNED_WORKER
            self.source_settings |= TUNED_CONNECTOR
        if is_exactly_once:
            settings |= EXACTLY_ONCE_WORKER
            self.source_settings |= EXACTLY_ONCE_CONNECTOR
            # A distributed worker would take this for a setting of its offsets topic.
            del settings["offset.storage.file.filename"]
        if bench.options.tls:
            tls = {"security.protocol": "SSL", "ssl.truststore.type": "PEM", "ssl.truststore.location": os.environ["BENCH_CERTIFICATE"]}
            settings |= {client + key: value for client in ("", "admin.", "consumer.", "producer.") for key, value in tls.items()}
        file = bench.work / f"{peer}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        logging = f"-Dlog4j2.configurationFile={os.environ['BENCH_ROOT']}/scripts/lib/services/kafka/log4j2.properties"
        main = "org.apache.kafka.connect.cli." + ("ConnectDistributed" if is_exactly_once else "ConnectStandalone")
        jars = os.environ["BENCH_SINK" if peer == SINK else "BENCH_DEBEZIUM"]
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(["java", HEAP, "-cp", f"{jars}/*", logging, main, file], stdout=log, stderr=log)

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

    def create(self, file: str, values: Mapping[str, object], more: Mapping[str, object]) -> str:
        """Creates a connector for the benchmark's database, and returns its name."""
        parts = self.bench.postgres.parts
        server = {"HOST": parts["host"], "PORT": parts["port"], "USER": parts["user"], "PASSWORD": parts["password"], "DATABASE": parts["dbname"]}
        server["URL"] = f"jdbc:postgresql://{parts['host']}:{parts['port']}/{parts['dbname']}?{urlencode(self.bench.postgres.security)}"
        # The worker stores offsets by the name, so each connector needs a new one.
        name: str = self.bench.new_topic()
        settings = read_settings(file, {**server, **values}) | dict(more) | {"name": name}
        config = {key: str(value) for key, value in settings.items()}
        self.wait("take the connector", lambda: self.request("PUT", f"/connectors/{name}/config", config))
        return name

    def create_source(self, slot: str, topic: str) -> str:
        security = {f"database.{name}": value for name, value in self.bench.postgres.security.items()}
        return self.create("connector.properties", {"SLOT": slot, "TOPIC": topic}, self.source_settings | security)

    @contextmanager
    def publishing(self, slot: str, topic: str) -> Iterator[int]:
        """Runs a connector for one run, and yields the worker's process id. An idle one would take CPU from the next run."""
        name = self.create_source(slot, topic)
        yield self.process.pid
        self.wait("delete the connector", lambda: self.request("DELETE", f"/connectors/{name}"))
        self.wait("release the slot", lambda: not self.bench.postgres.one("SELECT active FROM pg_replication_slots WHERE slot_name = %s", slot))

    def close(self) -> None:
        self.process.terminate()
        self.process.send_signal(signal.SIGCONT)
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


@cache
def worker(bench: Any, peer: str) -> Connect:
    """Returns the peer's worker, which runs from the first call to the end of the program."""
    connect = Connect(bench, peer)
    atexit.register(connect.close)
    return connect
