"""A database and topics that exist for the length of a `with` block."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from shapes import PARTITIONS

# Seconds for any one step. Kafka Connect needs most of a minute to start on a busy machine.
LIMIT = 240


class Failure(Exception):
    """The run cannot go on."""


def wait_until(what: str, probe: Callable[[], object]) -> None:
    end = time.monotonic() + LIMIT
    while not probe():
        if time.monotonic() > end:
            raise Failure(f"waited {LIMIT} s in vain until {what}")
        time.sleep(0.2)


class Database:
    def __init__(self, url: str) -> None:
        self.url = url

    def sql(self, statements: str) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statements.encode())
            return cursor.fetchall() if cursor.description else []

    def connector_settings(self) -> dict[str, str]:
        parts = conninfo_to_dict(self.url)
        names = {"hostname": "host", "port": "port", "user": "user", "password": "password", "dbname": "dbname"}
        return {f"database.{name}": str(parts[part]) for name, part in names.items() if part in parts}

    def drop_slots(self) -> None:
        ours = "FROM pg_replication_slots WHERE database = current_database()"
        wait_until("the slots are free", lambda: not self.sql(f"SELECT pg_terminate_backend(active_pid) {ours} AND active"))
        self.sql(f"SELECT pg_drop_replication_slot(slot_name) {ours}")


@contextmanager
def new_database(name: str) -> Iterator[Database]:
    server = Database(os.environ["PARITY_POSTGRES"])
    # Otherwise the template goes through the WAL, which every slot of the server must read.
    strategy = "STRATEGY FILE_COPY" if int(server.sql("SHOW server_version_num")[0][0]) >= 150_000 else ""
    server.sql(f"CREATE DATABASE {name} {strategy}")
    database = Database(make_conninfo(server.url, dbname=name))
    try:
        yield database
    finally:
        database.drop_slots()
        server.sql(f"DROP DATABASE {name} WITH (FORCE)")


@dataclass(frozen=True)
class Record:
    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    timestamp: int

    @property
    def id(self) -> str:
        return (dict(self.headers).get("id") or b"").decode()


class Topics:
    """Reads every partition of some topics from its beginning."""

    def __init__(self, names: list[str]) -> None:
        self.consumer = Consumer({"bootstrap.servers": os.environ["KAFKA_BROKERS"], "group.id": "parity", "enable.auto.commit": False,
                                  "fetch.wait.max.ms": 100})
        self.next = {(name, partition): 0 for name in names for partition in range(PARTITIONS)}
        wait_until("the topics have leaders", self.have_leaders)
        self.consumer.assign([TopicPartition(*place, OFFSET_BEGINNING) for place in self.next])

    def ends(self) -> dict[tuple[str, int], int]:
        return {place: self.consumer.get_watermark_offsets(TopicPartition(*place), LIMIT)[1] for place in self.next}

    def have_leaders(self) -> bool:
        try:
            return bool(self.ends())
        except KafkaException:
            return False

    def read(self) -> list[Record]:
        """Returns the records that arrived since the last call, each partition in its order."""
        ends, records, deadline = self.ends(), [], time.monotonic() + LIMIT
        while any(self.next[place] < end for place, end in ends.items()):
            if time.monotonic() > deadline:
                raise Failure(f"could not read the topics to their ends within {LIMIT} s")
            message: Any = self.consumer.poll(0.2)
            if message is None:
                continue
            if message.error():
                raise Failure(f"read the topics: {message.error()}")
            self.next[message.topic(), message.partition()] = message.offset() + 1
            records.append(Record(message.topic(), message.partition(), message.key(), message.value(), message.headers() or [], message.timestamp()[1]))
        return records


@contextmanager
def new_topics(names: list[str], retention: str = "-1") -> Iterator[Topics]:
    admin = AdminClient({"bootstrap.servers": os.environ["KAFKA_BROKERS"], "log_level": 4})
    # Brokers refuse a timestamp that is more than an hour ahead, unless the topic allows it.
    config = {"retention.ms": retention, "message.timestamp.after.max.ms": str(2**63 - 1)}
    for created in admin.create_topics([NewTopic(name, PARTITIONS, config=config) for name in names]).values():
        created.result(LIMIT)
    try:
        topics = Topics(names)
        try:
            yield topics
        finally:
            topics.consumer.close()
    finally:
        for deleted in admin.delete_topics(names).values():
            deleted.result(LIMIT)
