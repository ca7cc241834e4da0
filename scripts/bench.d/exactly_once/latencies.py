"""From the commit to a `read_committed` reader at a steady rate: walpost and tuned Debezium in turn, both exactly once."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import headline
import latency
import pairs
import processes

from .connect import Connect
from .mode import EXACTLY_ONCE, Stream, verify


@contextmanager
def running(walpost: Any) -> Iterator[int]:
    walpost.start()
    yield walpost.process.pid
    walpost.stop()


@contextmanager
def publishing(bench: Any, connect: Connect, who: str, rows: int) -> Iterator[tuple[int, latency.Reader]]:
    """Runs a publisher on a new database until a reader has the `rows` that the caller commits. Yields its process id and the reader."""
    bench.postgres.fresh()
    stream = Stream(bench)
    bench.kafka.make(stream.topic)
    # One more row shows when the publisher is ready. The reader has librdkafka's default isolation level, read_committed.
    reader = latency.Reader(bench.kafka, stream.topic, 1 + rows)
    reader.start()
    with running(stream.walpost) if who == "walpost" else connect.publishing(stream.walpost.slot, stream.topic) as pid:
        headline.commit(bench, 1, bench.options.rate)
        reader.wait_for(1)
        yield pid, reader
        reader.wait_for(1 + rows)
        reader.join(30)
    verify(bench.kafka, stream.topic, 1 + rows, EXACTLY_ONCE)
    bench.kafka.drop(stream.topic)


def measure(bench: Any, connect: Connect, who: str) -> pairs.Figures:
    rate = bench.options.rate
    skipped, rows = rate * latency.SKIPPED_SECONDS, rate * bench.options.seconds
    with publishing(bench, connect, who, skipped + rows) as (pid, reader):
        # The latency includes the commit's write to the disk.
        bench.postgres.set(fsync="on", synchronous_commit="on")
        bench.quiet()
        headline.commit(bench, skipped, rate)
        watch, cpu_before = bench.stopwatch(), processes.cpu(pid)
        headline.commit(bench, rows, rate)
        used, cpu = watch.figures(), processes.cpu(pid) - cpu_before
        peak = processes.peak(pid)
        bench.postgres.set(fsync="off")
    seconds = latency.shares(reader.ages[-rows:])
    return {
        "p50, ms": seconds["p50"] * 1000,
        "p99, ms": seconds["p99"] * 1000,
        "events/s": rows / used["seconds"],
        "its CPU, µs/event": cpu / rows * 1e6,
        "broker's CPU, µs/event": used["broker_cpu"] / rows * 1e6,
        "peak MiB": peak / 2**20,
    }


def compare(bench: Any) -> pairs.Runs:
    bench.say("latency: starting Kafka Connect, and warming it and the broker")
    with closing(Connect(bench)) as connect:
        # Two JVMs have code to compile here, and on few cores they take turns.
        commits = 2 * bench.options.warm_up
        with publishing(bench, connect, "debezium-tuned", commits):
            headline.commit(bench, commits, headline.WARM_UP_RATE)
        return pairs.alternate(bench, list(headline.PUBLISHERS), lambda who: measure(bench, connect, who), warm_up=False)
