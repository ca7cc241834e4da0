"""The floor of a drain: librdkafka's own rdkafka_performance sends as many records of the same size and headers.

It sends one record again and again, so it neither reads nor maps, and its batches compress far better.
"""

import os
import subprocess
from typing import Any

# walpost's defaults, where the tool has others.
PROPERTIES = {
    "compression.type": "lz4",
    "enable.gapless.guarantee": "true",
    "enable.idempotence": "true",
    "linger.ms": "0",
    "queue.buffering.max.messages": "20000",
}
HEADERS = {
    "event_id": "0b5ce5c8-83a5-4f9c-9c47-1d0a3f1e2b44",
    "event_type": "OrderCreated",
    "aggregate_type": "order",
    "schema_version": "1",
    "wal_position": "0/16B3748:42",
}


def drain(bench: Any, name: str, rows: int) -> dict[str, float]:
    topic = f"bench-{bench.stamp}-{name}"
    bench.kafka.make(topic)
    command = [os.environ["BENCH_FLOOR"], "-P", "-q", "-D", "-b", bench.kafka.brokers, "-t", topic, "-k", "31415"]
    command += ["-c", str(rows), "-s", str(bench.options.payload)]
    for flag, pairs in (("-X", PROPERTIES | bench.properties), ("-H", HEADERS)):
        for key, value in pairs.items():
            command += [flag, f"{key}={value}"]
    watch, before = bench.stopwatch(), os.times()
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    after, figures = os.times(), watch.figures()
    if done.returncode or bench.kafka.count(topic) != rows:
        raise SystemExit(f"bench: rdkafka_performance did not deliver {rows} records: {done.stderr[-2000:]}")
    bench.kafka.drop(topic)
    client = after.children_user + after.children_system - before.children_user - before.children_system
    return dict(figures, client_cpu=client, walsender_cpu=0.0)
