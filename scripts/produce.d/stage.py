"""A database, an application's role, a topic and a publisher that exist for the length of one example."""

import json
import os
import secrets
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from psycopg.conninfo import make_conninfo

# Seconds for any one step, on a busy machine.
LIMIT = 120
PARTITIONS = 3


class Failure(Exception):
    """The example does not do what the page says."""


def expect(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def until(what: str, probe: Callable[[], object]) -> None:
    end = time.monotonic() + LIMIT
    while not probe():
        expect(time.monotonic() < end, f"waited {LIMIT} s in vain until {what}")
        time.sleep(0.02)


class Stage:
    """Database, role, slot and the prefix of the topic all have one random name, so servers can be shared."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.name, self.folder, self.cleanup = f"produce_{secrets.token_hex(4)}", folder, cleanup
        self.topic, self.password = f"{self.name}.order", secrets.token_hex(16)
        self.url = make_conninfo(os.environ["PRODUCE_POSTGRES"], dbname=self.name)
        self.kafka: dict[str, Any] = {"bootstrap.servers": os.environ["KAFKA_BROKERS"], "log_level": 2}
        self.walpost = [os.environ["PRODUCE_WALPOST"], "--config", "walpost.toml"]
        # Servers come from the configuration alone.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("WALPOST_", "KAFKA_", "DATABASE_URL"))}
        self.log = cleanup.enter_context((folder / "log").open("ab"))
        server = cleanup.enter_context(psycopg.connect(os.environ["PRODUCE_POSTGRES"], autocommit=True))
        server.execute(f"CREATE ROLE {self.name} LOGIN PASSWORD '{self.password}'".encode())
        cleanup.callback(server.execute, f"DROP ROLE {self.name}".encode())
        server.execute(f"CREATE DATABASE {self.name}".encode())
        cleanup.callback(server.execute, f"DROP DATABASE {self.name} WITH (FORCE)".encode())
        self.database = cleanup.enter_context(psycopg.connect(self.url, autocommit=True))
        self.sql("SET search_path = public")
        # PostgreSQL drops a database's slots with it, but only inactive ones.
        cleanup.callback(until, "the slot is free", lambda: not self.sql("SELECT FROM pg_replication_slots WHERE database = %s AND active", self.name))

    def sql(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        cursor = self.database.execute(statement.encode(), values or None)
        return [] if cursor.description is None else cursor.fetchall()

    def spawn(self, command: list[str], **variables: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd=self.folder, env=self.env | variables, bufsize=0,
                                   stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def spawn_application(self, command: list[str]) -> subprocess.Popen[bytes]:
        server = self.database.info
        return self.spawn(command, PGHOST=server.host, PGPORT=str(server.port), PGDATABASE=self.name, PGUSER=self.name, PGPASSWORD=self.password)

    def command(self, *arguments: str) -> None:
        done = subprocess.run([*self.walpost, *arguments], cwd=self.folder, env=self.env, stdout=self.log, stderr=self.log, timeout=LIMIT, check=False)
        expect(done.returncode == 0, f"walpost {arguments[0]} exited with {done.returncode}")

    def start_publisher(self, messages: bool) -> None:
        admin = AdminClient(self.kafka)
        admin.create_topics([NewTopic(self.topic, PARTITIONS)])[self.topic].result(LIMIT)
        self.cleanup.callback(lambda: admin.delete_topics([self.topic])[self.topic].result(LIMIT))
        (self.folder / "walpost.toml").write_text(f"""
postgres = {{ url = {json.dumps(self.url)}, slot = "{self.name}" }}
kafka.brokers = "{self.kafka["bootstrap.servers"]}"
http.listen = "127.0.0.1:0"

[[outbox]]
table = "public.outbox"
topic = "{self.name}.{{aggregate_type}}"
messages = {json.dumps(messages)}
""")
        self.command("init", "--create-table")
        self.spawn([*self.walpost, "run"])

    def published(self) -> list[Message]:
        """Waits until all committed events are published, and returns the whole topic, each partition in its order."""
        self.command("drain")
        consumer = Consumer(self.kafka | {"group.id": self.name, "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 20})
        self.cleanup.callback(consumer.close)
        consumer.assign([TopicPartition(self.topic, n, OFFSET_BEGINNING) for n in range(PARTITIONS)])
        records: list[Message] = []
        ended: set[int | None] = set()
        while len(ended) < PARTITIONS:
            record = consumer.poll(LIMIT)
            if record is None:
                raise Failure(f"topic {self.topic} did not answer for {LIMIT} s")
            if error := record.error():
                expect(error.code() == KafkaError._PARTITION_EOF, f"read {self.topic}: {error}")
                ended.add(record.partition())
            else:
                records.append(record)
        return records
