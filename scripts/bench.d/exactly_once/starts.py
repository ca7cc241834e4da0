"""A start after a kill in the middle of a drain: it fences, reads the receipts, and checks the last commit in its many partitions."""

import time
from typing import Any

import pairs
from arguments import BACKLOG_PER_TX

from .mode import EXACTLY_ONCE, RECEIPTS_READ, STREAM_STARTED, Stream, verify

PARTITIONS = 200
ROWS = 60_000


def measure(bench: Any, binary: str) -> pairs.Figures:
    bench.postgres.fresh()
    stream = Stream(bench, EXACTLY_ONCE, binary)
    walpost = stream.walpost
    bench.kafka.make(stream.topic)
    stream.start_once()
    bench.postgres.load(ROWS, BACKLOG_PER_TX, bench.options.payload)
    end = bench.postgres.end()
    walpost.start()
    walpost.wait(lambda: walpost.published() >= ROWS / 4)
    walpost.process.kill()
    walpost.process.wait()
    bench.quiet()
    launched = time.time()
    walpost.start()
    walpost.wait(lambda: STREAM_STARTED in walpost.log.read_text(), 120)
    seconds = stream.seconds_to_stream(launched)
    skipped = int(stream.expect_log(RECEIPTS_READ).rpartition("skipped=")[2].split()[0])
    walpost.wait(lambda: bench.postgres.reached(walpost.slot, end), every=0.1)
    walpost.stop()
    verify(bench.kafka, stream.topic, ROWS, EXACTLY_ONCE)
    bench.kafka.drop(stream.topic)
    return {"start-up, s": seconds, "skipped rows": skipped}


def compare(bench: Any) -> pairs.Runs:
    bench.say(f"start after a kill, with {PARTITIONS} partitions")
    builds = pairs.builds(bench)
    usual, bench.kafka.partitions = bench.kafka.partitions, PARTITIONS
    runs = pairs.alternate(bench, list(builds), lambda name: measure(bench, builds[name]))
    bench.kafka.partitions = usual
    return runs
