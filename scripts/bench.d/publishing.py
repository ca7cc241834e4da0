"""A running publisher for the cases that measure latency: a build of walpost, or Debezium."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pairs
from publisher import Walpost
from resident import Resident

TOPIC_SETTINGS = {"message.timestamp.type": "LogAppendTime"}


class Running:
    """A publisher during one run. Make it before the run's first record: the topic may have those of earlier runs."""

    def __init__(self, kafka: Any, topic: str, walpost: Any = None) -> None:
        self.kafka, self.topic, self.walpost = kafka, topic, walpost
        self.starts = kafka.ends(topic)
        self.pid = 0

    def published(self) -> int:
        return int(self.kafka.count(self.topic) - sum(start.offset for start in self.starts))


@cache
def debezium(bench: Any, peer: str) -> Resident:
    resident = Resident(bench, peer)
    with resident.turn():
        Walpost(bench.work, bench.postgres, bench.kafka, resident.name, resident.topic, bench.properties).init()
        bench.kafka.make(resident.topic, TOPIC_SETTINGS)
        resident.worker.create_source(resident.name, resident.topic)
        bench.postgres.load(1, 1, bench.options.payload)
        resident.worker.wait("publish a first row", lambda: bench.kafka.count(resident.topic) == 1)
    return resident


def load(bench: Any, backlog: int) -> None:
    if backlog:
        bench.postgres.load_orders(backlog, bench.options.payload)


@contextmanager
def publishing(bench: Any, who: str, backlog: int = 0) -> Iterator[Running]:
    """Runs a publisher on an outbox that has just `backlog` rows. Meanwhile `bench.postgres` is its database."""
    if binary := pairs.builds(bench).get(who):
        bench.postgres.fresh()
        topic = bench.new_topic()
        walpost: Any = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topic, bench.properties, binary=binary)
        walpost.init()
        bench.kafka.make(topic, TOPIC_SETTINGS)
        running = Running(bench.kafka, topic, walpost)
        load(bench, backlog)
        walpost.start()
        running.pid = walpost.process.pid
        yield running
        walpost.stop()
        bench.kafka.drop(topic)
        return
    resident = debezium(bench, who)
    with resident.turn():
        bench.postgres.sql("TRUNCATE outbox")
        running = Running(bench.kafka, resident.topic)
        running.pid = resident.worker.process.pid
        load(bench, backlog)
        resident.thaw()
        yield running
