"""A stage: a database, topics, subjects and walpost processes that exist for the length of one proof."""

import json
import os
import secrets
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from psycopg.conninfo import make_conninfo

# Seconds for any one step, on a busy machine.
LIMIT = 120
PARTITIONS = 3


class Failure(Exception):
    """The proof does not hold."""


def expect(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


class Topic:
    """Reads every partition of a topic from its beginning."""

    def __init__(self, name: str, consumer: Consumer) -> None:
        self.name, self.consumer = name, consumer
        self.records: list[Any] = []

    def has_leaders(self) -> bool:
        try:
            return all(self.consumer.get_watermark_offsets(TopicPartition(self.name, n), LIMIT) for n in range(PARTITIONS))
        except KafkaException:
            return False

    def read(self) -> list[Any]:
        """Returns all records that have arrived, each partition in its order."""
        for record in self.consumer.consume(10_000, 0.1):
            expect(not record.error(), f"read {self.name}: {record.error()}")
            self.records.append(record)
        return self.records


class Stage:
    def __init__(self, name: str, folder: Path, url: str, cleanup: ExitStack) -> None:
        self.name, self.folder, self.url, self.cleanup = name, folder, url, cleanup
        self.database = cleanup.enter_context(psycopg.connect(url, autocommit=True))
        self.registry = SchemaRegistryClient({"url": os.environ["REGISTRY_URL"]})
        self.admin = AdminClient({"bootstrap.servers": os.environ["KAFKA_BROKERS"], "log_level": 3})
        self.processes: list[subprocess.Popen[bytes]] = []
        # Servers come from the configuration alone.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("WALPOST_", "KAFKA_", "DATABASE_URL"))}

    def sql(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        cursor = self.database.execute(statement.encode(), values or None)
        return cursor.fetchall() if cursor.description else []

    def insert(self, topic: Topic, events: Sequence[tuple[str, str]], table: str = "outbox") -> None:
        """Commits events, each a key and a payload."""
        self.sql(f"""INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
            SELECT %s, key, 'Event', payload::jsonb FROM unnest(%s::text[], %s::text[]) AS event(key, payload)""",
                 topic.name, [key for key, _ in events], [payload for _, payload in events])

    def dead_letters(self) -> list[str]:
        """Returns the errors of those that have failed themselves."""
        return [text for text, in self.sql("SELECT error_code || ': ' || error_text FROM walpost.dead_letter WHERE error_class IS NOT NULL ORDER BY id")]

    def wait(self, what: str, probe: Callable[[], object]) -> None:
        end = time.monotonic() + LIMIT
        while not probe():
            expect(all(process.poll() is None for process in self.processes), f"walpost ended before {what}; see {self.folder}")
            expect(time.monotonic() < end, f"waited {LIMIT} s in vain until {what}; see {self.folder}")
            time.sleep(0.2)

    def topic(self, suffix: str) -> Topic:
        name = f"{self.name}.{suffix}"
        self.admin.create_topics([NewTopic(name, PARTITIONS)])[name].result(LIMIT)
        self.cleanup.callback(lambda: self.admin.delete_topics([name])[name].result(LIMIT))
        consumer = Consumer({"bootstrap.servers": os.environ["KAFKA_BROKERS"], "group.id": "reader", "enable.auto.commit": False, "log_level": 2})
        self.cleanup.callback(consumer.close)
        topic = Topic(name, consumer)
        self.wait("the topic has leaders", topic.has_leaders)
        consumer.assign([TopicPartition(name, n, OFFSET_BEGINNING) for n in range(PARTITIONS)])
        return topic

    def register(self, subject: str, schema: Schema) -> int:
        return int(self.registry.register_schema(subject, schema))

    def reference(self, name: str, schema: Schema) -> SchemaReference:
        """Registers a schema for others to refer to."""
        subject = f"{self.name}.{name}"
        self.register(subject, schema)
        return SchemaReference(name, subject, 1)

    def configure(self, role: str, text: str, registry: str | None = None) -> None:
        """Writes the configuration for the command `role`, `run` or `consume`."""
        slot = f'slot = "{self.name}"' if role == "run" else ""
        (self.folder / f"{role}.toml").write_text(f"""
[postgres]
url = {json.dumps(self.url)}
{slot}

[kafka]
brokers = "{os.environ["KAFKA_BROKERS"]}"

[registry]
url = "{registry or os.environ["REGISTRY_URL"]}"
refresh = "1s"

[http]
listen = "127.0.0.1:{free_port()}"

{text}
""")

    def line(self, role: str, *arguments: str) -> list[str]:
        return [os.environ["SCHEMAS_WALPOST"], "--config", str(self.folder / f"{role}.toml"), *arguments]

    def command(self, role: str, *arguments: str, may_fail: bool = False) -> str:
        done = subprocess.run(self.line(role, *arguments), env=self.env, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8",
                              timeout=LIMIT, check=False)
        with (self.folder / "commands.log").open("a", encoding="utf-8") as log:
            log.write(f"$ walpost {' '.join(arguments)}\n{done.stdout}{done.stderr}")
        expect(may_fail or done.returncode == 0, f"walpost {' '.join(arguments)} exited with {done.returncode}: {done.stderr[-500:]}")
        return done.stdout

    def start(self, role: str) -> None:
        with (self.folder / f"{role}.log").open("ab") as log:
            process = subprocess.Popen(self.line(role, role), env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes.append(process)
        self.cleanup.callback(stop, process)


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(60)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def drop_database(server: psycopg.Connection[Any], name: str) -> None:
    end = time.monotonic() + LIMIT
    while server.execute("SELECT FROM pg_replication_slots WHERE database = %s AND active", [name]).fetchall() and time.monotonic() < end:
        time.sleep(0.2)
    server.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = %s", [name])
    server.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())


@contextmanager
def new_stage(title: str) -> Iterator[Stage]:
    name, folder = f"schemas_{secrets.token_hex(4)}", Path(os.environ["SCHEMAS_WORK"]) / title
    folder.mkdir(exist_ok=True)
    with ExitStack() as cleanup:
        server = cleanup.enter_context(psycopg.connect(os.environ["SCHEMAS_POSTGRES"], autocommit=True))
        server.execute(f"CREATE DATABASE {name}".encode())
        cleanup.callback(drop_database, server, name)
        yield Stage(name, folder, make_conninfo(os.environ["SCHEMAS_POSTGRES"], dbname=name), cleanup)
