"""Kafka topics that exist for the length of a `with` block, and their records."""

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType  # type: ignore[attr-defined]
from confluent_kafka.cimpl import NewTopic

from .checks import LIMIT, expect, wait_until

CLIENT: dict[str, Any] = {"bootstrap.servers": os.environ["KAFKA_BROKERS"], "log_level": 2}


@dataclass(frozen=True)
class Record:
    topic: str
    partition: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    timestamp: int

    def header(self, name: str) -> str:
        return (dict(self.headers).get(name) or b"").decode()


class Topics:
    """Reads every partition of some topics from its beginning."""

    def __init__(self, names: list[str], partitions: int, consumer: Consumer) -> None:
        self.consumer = consumer
        self.next = {(name, partition): 0 for name in names for partition in range(partitions)}
        wait_until("the topics have leaders", self.have_leaders)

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
        # Only now, so that a topic that nobody reads is not fetched.
        if not self.consumer.assignment():
            self.consumer.assign([TopicPartition(*place, OFFSET_BEGINNING) for place in self.next])
        while any(self.next[place] < end for place, end in ends.items()):
            expect(time.monotonic() < deadline, f"could not read the topics to their ends within {LIMIT} s")
            message: Any = self.consumer.poll(0.2)
            if message is None:
                # A transaction's marker takes an offset, but is not delivered.
                for at in self.consumer.position(self.consumer.assignment()):
                    self.next[at.topic, at.partition] = max(self.next[at.topic, at.partition], at.offset)
                continue
            expect(not message.error(), f"read the topics: {message.error()}")
            self.next[message.topic(), message.partition()] = message.offset() + 1
            records.append(Record(message.topic(), message.partition(), message.key(), message.value(), message.headers() or [], message.timestamp()[1]))
        return records


def limit_records(name: str, size: int) -> None:
    admin, entry = AdminClient(CLIENT), ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource(ResourceType.TOPIC, name, incremental_configs=[entry])
    admin.incremental_alter_configs([topic])[topic].result(LIMIT)
    wait_until("the topic has its limit", lambda: admin.describe_configs([topic])[topic].result(LIMIT)[entry.name].value == entry.value)


@contextmanager
def new_topics(names: list[str], partitions: int = 3, config: dict[str, str] | None = None) -> Iterator[Topics]:
    admin = AdminClient(CLIENT)
    for created in admin.create_topics([NewTopic(name, partitions, config=config or {}) for name in names]).values():
        created.result(LIMIT)
    try:
        with closing(Consumer(CLIENT | {"group.id": "harness", "enable.auto.commit": False, "fetch.wait.max.ms": 100})) as consumer:
            yield Topics(names, partitions, consumer)
    finally:
        for deleted in admin.delete_topics(names).values():
            deleted.result(LIMIT)
