"""What the consumer's bound on memory costs: a slow HTTP handler applies backlogs in many partitions to their end.

The handler takes one event of a partition at a time, so each moment that a partition waits for records lowers the rate.
"""

import asyncio
import contextlib
import re
import subprocess
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import consume
import consumer_memory
import processes
from pairs import Figures

# By the number of partitions, the events of 20 kB in each.
EVENTS = {32: 200, 240: 100}
# The default `batch.size` of Kafka's Java producer, and that of librdkafka.
BATCHES = {"small": 16_384, "large": 1_000_000}


class Service:
    """Answers after `seconds`, and notes the longest time for which a partition had no request."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.applied: set[bytes] = set()
        self.answered_at: dict[bytes, float] = {}
        self.began = self.longest_wait = 0.0
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0, backlog=4096))
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
                event, partition = re.findall(rb"idempotency-key: ((\S+):\d+)", head)[0]
                now = time.monotonic()
                self.began = self.began or now
                self.longest_wait = max(self.longest_wait, now - self.answered_at.get(partition, self.began))
                await asyncio.sleep(self.seconds)
                self.answered_at[partition] = time.monotonic()
                self.applied.add(event)
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def received(pid: int, address: str) -> int:
    """Returns the bytes that the process's open connections have got from this address."""
    sockets = subprocess.run(["ss", "-tinpO", "dst", address], check=True, capture_output=True, text=True).stdout
    return sum(int(count) for count in re.findall(rf"pid={pid},.*bytes_received:(\d+)", sockets))


def stored(folder: Path, topic: str) -> int:
    """Returns the topic's compressed size, which is the least that Kafka must send."""
    return sum(file.stat().st_size for file in folder.glob(f"kafka/data/{topic}-*/*.log"))


def measure(bench: Any, topic: str, partitions: int, binary: str) -> Figures:
    events = partitions * EVENTS[partitions]
    service = Service(bench.options.seconds / EVENTS[partitions])
    section = f"name = '{bench.new_topic()}'\ntopic = '{topic}'\nfrom = 'earliest'\nhandler = 'http'\nurl = '{service.url}'\nconcurrency = 1"
    walpost = consumer_memory.configure(bench, binary, f"[[consumer]]\n{section}")
    log = bench.work / "memory.log"
    deadline = time.monotonic() + 300 + 10 * bench.options.seconds
    with consume.running([*walpost, "consume"], log) as process:
        while len(service.applied) < events:
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"bench: the consumer has applied only {len(service.applied):,} of {events:,} events; the log is {log}")
            time.sleep(0.1)
        return {
            "peak MiB": processes.peak(process.pid) / 2**20,
            "events/s": events / (time.monotonic() - service.began),
            "bytes fetched ÷ applied": received(process.pid, bench.kafka.brokers) / stored(bench.kafka.folders[0], topic),
            "longest wait, s": service.longest_wait,
        }


def run(bench: Any) -> None:
    for partitions, events in EVENTS.items():
        if f"backlogs-{partitions}" in bench.options.parts:
            orders = [consumer_memory.order() for _ in range(events)]
            for name, batch in BATCHES.items():
                with consumer_memory.backlog(bench, 1, partitions, orders, batch) as topics:
                    consumer_memory.compare(bench, f"{partitions} backlogs, {name} batches", partial(measure, bench, topics[0], partitions))
