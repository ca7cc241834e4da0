"""The peak memory of `walpost consume` with backlogs in many partitions, and that of the commands that read the same topics."""

import asyncio
import contextlib
import json
import os
import random
import re
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import consume
import pairs
import processes
from confluent_kafka import Producer

TOPICS, BACKLOG_EVENTS, SECONDS = 20, 300, 45
FUNCTION = """CREATE TABLE applied (key text);
  CREATE FUNCTION on_order(e walpost.event) RETURNS void LANGUAGE sql AS $$ INSERT INTO applied SELECT (e).key FROM pg_sleep(0.05) $$"""


def order() -> str:
    """About 20 kB of JSON, which compresses as real orders do."""
    lines = [{"sku": f"A-{random.randrange(9999)}", "name": "article", "quantity": random.randrange(9), "currency": "EUR",
              "status": "reserved", "cents": random.randrange(9999)} for _ in range(180)]
    return json.dumps({"lines": lines})


@contextlib.contextmanager
def backlog(bench: Any, topics: int, partitions: int, values: list[str], batch: int = 1_000_000) -> Iterator[list[str]]:
    """Each partition of each topic gets the values, in batches of so many bytes and with a key for each."""
    names = [bench.new_topic() for _ in range(topics)]
    bench.say(f"{topics * partitions} partitions: loading")
    bench.kafka.partitions = partitions
    producer = Producer({"bootstrap.servers": bench.kafka.direct, "compression.type": "lz4", "linger.ms": 500, "batch.size": batch,
                         "queue.buffering.max.messages": 0})
    for name in names:
        bench.kafka.make(name)
        for partition in range(partitions):
            for number, value in enumerate(values):
                key = f"{name}/{partition}:{number}"
                producer.produce(name, value, key, partition=partition, headers={"event_id": key})
        producer.flush()
    del producer
    yield names
    for name in names:
        bench.kafka.drop(name)


def configure(bench: Any, binary: str, section: str, *init: str) -> list[str]:
    """Installs walpost in a new database, and returns the beginning of its commands."""
    bench.postgres.fresh()
    file = bench.work / "memory.toml"
    properties = "".join(f'"{name}" = "{value}"\n' for name, value in bench.properties.items())
    file.write_text(f"[postgres]\nurl = '{bench.postgres.uri()}'\n[http]\nlisten = ''\n{section}\n"
                    f"[kafka]\nbrokers = '{bench.kafka.brokers}'\n[kafka.properties]\n{properties}")
    walpost = [binary, "--config", str(file)]
    subprocess.run([*walpost, "init", *init], check=True, capture_output=True)
    return walpost


def compare(bench: Any, title: str, measure: Callable[[str], pairs.Figures]) -> None:
    """Measures this build's binary, in turn with that of `--against`."""
    builds = pairs.builds(bench)
    bench.say(title)
    bench.result["pairs"][title] = pairs.alternate(bench, list(builds), lambda name: measure(builds[name]), warm_up=False)


def consumer_peak(bench: Any, topics: list[str], handler: str, binary: str) -> pairs.Figures:
    # Each topic has its own connections, and the server allows 100.
    walpost = configure(bench, binary, f"[[consumer]]\nname = '{bench.new_topic()}'\ntopics = {json.dumps(topics)}\nfrom = 'earliest'\nworkers = 2\n{handler}")
    bench.postgres.sql(FUNCTION)
    log = bench.work / "memory.log"
    with consume.running([*walpost, "consume"], log) as process:
        time.sleep(SECONDS)
        events, partitions = bench.postgres.sql("SELECT count(*), count(DISTINCT (consumer, partition)) FROM walpost.inbox")[0]
        if process.poll() is not None or not events:
            raise SystemExit(f"bench: the consumer does not work; the log is {log}")
        return {"peak MiB": processes.peak(process.pid) / 2**20, "events/s": events / SECONDS, "partitions served": partitions}


def command_peak(bench: Any, command: list[str], meanwhile: Callable[[], object] = lambda: None) -> int:
    """Its verdict does not matter here, but a wrong call does."""
    log, peak = bench.work / f"{command[3]}.log", 0
    with consume.running(command, log) as process:
        while process.poll() is None:
            peak = processes.peak(process.pid) or peak
            meanwhile()
            time.sleep(0.2)
    if process.returncode == 2:
        raise SystemExit(f"bench: walpost {command[3]} was refused; the log is {log}")
    return peak


def reader_peaks(bench: Any, topics: list[str]) -> dict[str, int]:
    """Each topic has a row without a record, so `audit` reads all of them."""
    walpost = configure(bench, os.environ["BENCH_WALPOST"], "[[outbox]]\ntable = 'public.outbox'\ntopic = '{aggregate_type}'", "--create-table")

    def insert() -> None:
        bench.postgres.sql("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) SELECT unnest(%s::text[]), 'k', 'T', '{}'", topics)
    insert()
    return {
        "audit": command_peak(bench, [*walpost, "audit"]),
        "find": command_peak(bench, [*walpost, "find", "--all", "00000000-0000-4000-8000-000000000000"]),
        "shadow": command_peak(bench, [*walpost, "shadow", "--for", "5s", "--settle", "10s"], insert),
    }


async def answer_slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
        while length := re.search(rb"content-length: (\d+)", await reader.readuntil(b"\r\n\r\n")):
            await reader.readexactly(int(length[1]))
            await asyncio.sleep(5)
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def https_handler(folder: Path) -> str:
    """Starts a service, and returns the keys for it. Its certificate is trusted beside the system's authorities."""
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=service -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *request.split(), "-keyout", "service.key", "-out", "service.pem"], cwd=folder, check=True, capture_output=True)
    system = [ssl.DER_cert_to_PEM_cert(one) for one in ssl.create_default_context().get_ca_certs(binary_form=True)]
    (folder / "trusted.pem").write_text("".join(system) + (folder / "service.pem").read_text())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "service.pem", folder / "service.key")
    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(answer_slowly, "127.0.0.1", 0, ssl=tls, backlog=4096))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return f"handler = 'http'\nurl = 'https://127.0.0.1:{server.sockets[0].getsockname()[1]}/'\nca_file = 'trusted.pem'"


def peaks(bench: Any) -> dict[str, int]:
    """Measures the consumers. Returns the other commands' peaks in bytes, by the label that the table shows."""
    found: dict[str, int] = {}
    if "https" in bench.options.parts:
        with backlog(bench, 1, 48, ["{}"] * BACKLOG_EVENTS) as topics:
            compare(bench, "consume, https, 48 partitions", partial(consumer_peak, bench, topics, https_handler(bench.work)))
    for partitions in (240, 1000):
        if f"partitions-{partitions}" in bench.options.parts:
            with backlog(bench, TOPICS, partitions // TOPICS, [order() for _ in range(BACKLOG_EVENTS)]) as topics:
                compare(bench, f"consume, {partitions:,} partitions", partial(consumer_peak, bench, topics, "function = 'public.on_order'"))
                if not bench.options.against:
                    found |= {f"{name}, {partitions:,} partitions": peak for name, peak in reader_peaks(bench, topics).items()}
    return found
