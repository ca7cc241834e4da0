"""A running publisher for the cases that measure latency: a build of walpost, or Debezium."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import connect
import pairs
from arguments import BACKLOG_PER_TX
from publisher import Walpost


@contextmanager
def publishing(bench: Any, who: str, topic: str, backlog: int = 0) -> Iterator[tuple[int, Walpost | None]]:
    """Runs a publisher on slot `walpost` of a new database with `backlog` rows. Yields its process id, and the publisher if it is walpost."""
    bench.postgres.fresh()
    binary = pairs.builds(bench).get(who)
    walpost: Any = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topic, bench.properties, binary=binary)
    walpost.init()
    bench.kafka.make(topic, {"message.timestamp.type": "LogAppendTime"})
    if backlog:
        bench.postgres.load(backlog, BACKLOG_PER_TX, bench.options.payload)
    if binary:
        walpost.start()
        yield walpost.process.pid, walpost
        walpost.stop()
    else:
        with connect.worker(bench, who).publishing(walpost.slot, topic) as pid:
            yield pid, None
    bench.kafka.drop(topic)
