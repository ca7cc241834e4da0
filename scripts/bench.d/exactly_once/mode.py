"""A walpost with a guarantee, a slot and a topic of its own, and the checks of what it has delivered."""

import re
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import drain
import pairs
from confluent_kafka import Consumer, KafkaError, TopicPartition
from publisher import Walpost

EXACTLY_ONCE = "exactly-once"
AT_LEAST_ONCE = "at-least-once"
# Words of walpost's log.
STREAM_STARTED = "replication started"
RECEIPTS_READ = "receipts read"
# The longest wait for a topic's next record.
READ_SECONDS = 60
EMPTY_RECEIPT_BYTES = 33


def committed(kafka: Any, topic: str, partitions: int) -> Iterator[Any]:
    """Yields the topic's committed records. Offsets cannot count them, as markers and aborted records have offsets too."""
    consumer = Consumer({
        "bootstrap.servers": kafka.direct,
        "group.id": "bench",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "isolation.level": "read_committed",
        "fetch.queue.backoff.ms": 10,
        "fetch.wait.max.ms": 10,
    })
    unfinished = set(range(partitions))
    consumer.assign([TopicPartition(topic, partition, 0) for partition in unfinished])
    deadline = time.monotonic() + READ_SECONDS
    while unfinished:
        records: list[Any] = consumer.consume(10_000, 0.1)
        if records:
            deadline = time.monotonic() + READ_SECONDS
        elif time.monotonic() > deadline:
            raise SystemExit(f"bench: cannot read {topic}: no answer for {READ_SECONDS} s")
        for record in records:
            if not record.error():
                yield record
            elif record.error().code() == KafkaError._PARTITION_EOF:
                unfinished.discard(record.partition())
            else:
                raise SystemExit(f"bench: cannot read {topic}: {record.error()}")
    consumer.close()


def verify(kafka: Any, topic: str, rows: int, guarantee: str) -> None:
    """Fails unless the topic has as many committed records as rows, and markers of transactions only with exactly-once."""
    records = sum(1 for _ in committed(kafka, topic, kafka.partitions))
    if records != rows:
        raise SystemExit(f"bench: {rows} rows were committed and {records} committed records are in {topic}")
    offsets = kafka.count(topic)
    if (offsets > records) != (guarantee == EXACTLY_ONCE):
        raise SystemExit(f"bench: {topic} was not written {guarantee}: its {records} records take {offsets} offsets")


class Stream:
    """Creates the slot at once, so that several streams can drain one backlog."""

    def __init__(self, bench: Any, guarantee: str = EXACTLY_ONCE, binary: str | None = None) -> None:
        self.bench, self.guarantee = bench, guarantee
        self.topic = bench.new_topic()
        self.receipts_topic = f"{self.topic}-receipts"
        delivery = f'[delivery]\nguarantee = "{guarantee}"\n'
        if guarantee == EXACTLY_ONCE:
            delivery += f'receipts_topic = "{self.receipts_topic}"\n'
        slot = self.topic.replace("-", "_")
        self.walpost: Any = Walpost(bench.work, bench.postgres, bench.kafka, slot, self.topic, bench.properties, more=delivery, binary=binary)
        self.walpost.init()

    def start_once(self) -> None:
        """Makes the next start an ordinary one: the first creates the receipts' topic, and is a doubt."""
        self.walpost.start()
        self.walpost.wait(lambda: STREAM_STARTED in self.walpost.log.read_text(), 120)
        self.walpost.wait(self.receipts, 120)
        self.walpost.stop()

    def receipts(self) -> list[bytes]:
        return [record.value() for record in committed(self.bench.kafka, self.receipts_topic, partitions=1)]

    def transactions(self) -> int:
        return sum(len(receipt) > EMPTY_RECEIPT_BYTES for receipt in self.receipts())

    def seconds_to_stream(self, launched: float) -> float:
        return datetime.fromisoformat(self.expect_log(STREAM_STARTED).split()[0]).timestamp() - launched

    def expect_log(self, pattern: str) -> str:
        """Returns the first line of the last run's log that matches."""
        found = re.search(f"^.*{pattern}.*$", self.walpost.log.read_text(), re.MULTILINE)
        if not found:
            raise SystemExit(f"bench: no line of {self.walpost.log} matches `{pattern}`")
        return found[0]

    def drain(self, rows: int, end: str) -> pairs.Figures:
        """Publishes the backlog up to the LSN `end`. The start-up lasts until the stream begins, and the rate counts from there."""
        kafka = self.bench.kafka
        kafka.make(self.topic)
        self.bench.quiet()
        launched = time.time()
        figures = drain.timed(self.bench, self.walpost, rows, end)
        start_up = self.seconds_to_stream(launched)
        verify(kafka, self.topic, rows, self.guarantee)
        kafka.drop(self.topic)
        return {
            "rows/s": rows / (figures["seconds"] - start_up),
            "start-up, s": start_up,
            "first record, s": figures["first_record"],
            "its CPU, µs/row": figures["client_cpu"] / rows * 1e6,
            "brokers' CPU, µs/row": figures["broker_cpu"] / rows * 1e6,
            "peak MiB": figures["peak_bytes"] / 2**20,
        }
