"""One Kafka Connect worker with Debezium, driven through its REST interface."""

import json
import os
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from harness.checks import LIMIT, Failure, wait_until
from harness.processes import free_port, running
from shapes import ROOT


def database_settings(url: str) -> dict[str, str]:
    parts = conninfo_to_dict(url)
    names = {"hostname": "host", "port": "port", "user": "user", "password": "password", "dbname": "dbname"}
    return {f"database.{name}": str(parts[part]) for name, part in names.items() if part in parts}


class Worker:
    def __init__(self, file: Path, port: int) -> None:
        self.file, self.port = file, port

    def request(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", data, {"Content-Type": "application/json"}, method=method)
        # Without a proxy, whatever the environment names.
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=LIMIT) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            raise Failure(f"Kafka Connect answered {method} {path} with {error.code}: {error.read().decode()}") from None

    def is_ready(self) -> bool:
        try:
            return bool(self.request("GET", "/health"))
        except (OSError, Failure):
            return False

    def task(self, name: str) -> dict[str, Any]:
        """Returns the state of the connector's only task; empty while there is none."""
        tasks = self.request("GET", f"/connectors/{name}/status")["tasks"]
        return dict(tasks[0]) if tasks else {}

    def failure(self, name: str) -> str | None:
        """Returns the innermost cause, if the connector's task has failed."""
        task = self.task(name)
        if task.get("state") != "FAILED":
            return None
        return str(task["trace"]).split("Caused by: ")[-1].splitlines()[0]

    @contextmanager
    def connector(self, name: str, config: dict[str, str]) -> Iterator[None]:
        self.request("PUT", f"/connectors/{name}/config", config)
        try:
            yield
        finally:
            self.request("DELETE", f"/connectors/{name}")


@contextmanager
def new_worker(work: Path) -> Iterator[Worker]:
    worker, log = Worker(work / "worker.properties", free_port()), work / "connect.log"
    text = (ROOT / "scripts/bench.d/debezium/worker.properties").read_text()
    for name, value in {"BROKERS": os.environ["KAFKA_BROKERS"], "PORT": worker.port, "WORK": work}.items():
        text = text.replace(f"@{name}@", str(value))
    # A scan of all jars for plugins takes longer than the rest of the start.
    worker.file.write_text(text.replace("only_scan", "service_load"))
    command = ["java", "-Xmx1g", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{os.environ['BENCH_DEBEZIUM']}/*",
               f"-Dlog4j2.configurationFile={ROOT}/scripts/lib/services/kafka/log4j2.properties", "org.apache.kafka.connect.cli.ConnectStandalone", str(worker.file)]
    with running(command, log) as process:
        wait_until("Kafka Connect is ready", lambda: process.poll() is not None or worker.is_ready())
        if process.poll() is not None:
            raise Failure(f"Kafka Connect ended at its start; its log is {log}")
        yield worker
