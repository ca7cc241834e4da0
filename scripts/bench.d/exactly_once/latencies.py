"""From the commit to a `read_committed` reader at a steady rate: walpost and tuned Debezium in turn, both exactly once."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import headline
import latency
import pairs
import processes
import warming
from connect import Connect

from .mode import EXACTLY_ONCE, Stream, verify

PEER = "debezium-tuned"


@contextmanager
def running(walpost: Any) -> Iterator[int]:
    walpost.start()
    yield walpost.process.pid
    walpost.stop()


@contextmanager
def publishing(bench: Any, connect: Connect | None, who: str, rows: int) -> Iterator[tuple[int, latency.Reader, Stream]]:
    """Runs a publisher on a new database until a reader has the `rows` that the caller commits. Yields its process id, the reader and the stream."""
    bench.postgres.fresh()
    stream = Stream(bench, EXACTLY_ONCE, pairs.builds(bench).get(who))
    bench.kafka.make(stream.topic)
    # One more row shows when the publisher is ready. The reader has librdkafka's default isolation level, read_committed.
    reader = latency.Reader(bench.kafka, stream.topic, 1 + rows)
    reader.start()
    with connect.publishing(stream.walpost.slot, stream.topic) if connect and who == PEER else running(stream.walpost) as pid:
        headline.commit(bench, 1, bench.options.rate)
        reader.wait_for(1)
        yield pid, reader, stream
        reader.wait_for(1 + rows)
        reader.join(30)
    verify(bench.kafka, stream.topic, 1 + rows, EXACTLY_ONCE)
    bench.kafka.drop(stream.topic)


def measure(bench: Any, connect: Connect | None, who: str) -> pairs.Figures:
    rate = bench.options.rate
    skipped, rows = rate * latency.SKIPPED_SECONDS, rate * bench.options.seconds
    with publishing(bench, connect, who, skipped + rows) as (pid, reader, stream):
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
    # The whole run counts. Debezium has no receipts.
    transactions = {} if who == PEER else {"transactions/s": stream.transactions() / (latency.SKIPPED_SECONDS + bench.options.seconds)}
    return transactions | {
        "p50, ms": seconds["p50"] * 1000,
        "p99, ms": seconds["p99"] * 1000,
        "events/s": rows / used["seconds"],
        "its CPU, µs/event": cpu / rows * 1e6,
        "broker's CPU, µs/event": used["broker_cpu"] / rows * 1e6,
        "peak MiB": peak / 2**20,
    }


def warm(bench: Any, connect: Connect) -> None:
    # Two JVMs have code to compile here, and on few cores they take turns.
    commits = 2 * bench.options.warm_up
    with publishing(bench, connect, PEER, commits):
        headline.commit(bench, commits, headline.WARM_UP_RATE)
    warming.warm(bench, PEER, lambda: measure(bench, connect, PEER), costs=["p50, ms", "its CPU, µs/event"])


def compare(bench: Any) -> pairs.Runs:
    if bench.options.against:
        return pairs.alternate(bench, list(pairs.builds(bench)), lambda who: measure(bench, None, who))
    bench.say("latency: starting Kafka Connect, and warming it and the broker")
    with closing(Connect(bench, PEER, is_exactly_once=True)) as connect:
        warm(bench, connect)
        return pairs.alternate(bench, [*pairs.builds(bench), PEER], lambda who: measure(bench, connect, who))
