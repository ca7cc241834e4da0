"""A running publisher for the cases that measure latency: a build of walpost, or Debezium."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import debezium
import pairs
from publisher import Walpost


@contextmanager
def publishing(bench: Any, who: str, topic: str) -> Iterator[tuple[int, Walpost | None]]:
    """Runs a publisher on slot `walpost` of an empty database. Yields its process id, and the publisher if it is walpost."""
    bench.postgres.fresh()
    binary = pairs.builds(bench).get(who)
    walpost: Any = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topic, bench.properties, binary=binary)
    walpost.init()
    bench.kafka.make(topic, {"message.timestamp.type": "LogAppendTime"})
    if binary:
        walpost.start()
        yield walpost.process.pid, walpost
        walpost.stop()
    else:
        process = debezium.start(bench, walpost.slot, topic, who)
        yield process.pid, None
        debezium.stop(process)
    bench.kafka.drop(topic)
