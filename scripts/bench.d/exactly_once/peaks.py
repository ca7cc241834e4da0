"""Peak memory with a large backlog, and with a long history of receipts before a usual one."""

import hashlib
import struct
from typing import Any

import pairs
import report
from arguments import BACKLOG_PER_TX
from confluent_kafka import Producer

from .mode import RECEIPTS_READ, Stream

# The large backlog, in multiples of --rows.
BACKLOG_FACTOR = 10
# Runs in a history, on either side of walpost's bound of a million, and what its log must say about them.
HISTORIES = {
    999_000: rf"{RECEIPTS_READ}.* skipped=999000\b",
    1_100_000: "may arrive twice, because .*more than a million",
}
# The format of src/core/receipt.rs, and the size of its largest receipt.
HEAD = struct.Struct(">16sQ?")
RUN = struct.Struct(">iQqII?")
CHECKSUM_BYTES = 8
RUNS_PER_RECEIPT = 20_000


def write_history(bench: Any, stream: Stream, runs: int, end: str) -> None:
    """Appends receipts in the scope of the stream's own.

    They name events at the LSN `end`, behind the backlog. So walpost skips no row, and holds them during the whole drain.
    """
    scope = HEAD.unpack_from(stream.receipts()[-1])[0]
    generation = bench.postgres.one("SELECT life FROM walpost.slot WHERE slot = %s", stream.walpost.slot)
    lsn = int(bench.postgres.one("SELECT %s::pg_lsn - '0/0'", end))
    producer = Producer({"bootstrap.servers": bench.kafka.direct, "enable.idempotence": True, "compression.type": "lz4"})
    for first in range(0, runs, RUNS_PER_RECEIPT):
        # Runs with different commit times cannot be joined.
        times = range(first, min(runs, first + RUNS_PER_RECEIPT))
        receipt = HEAD.pack(scope, lsn, False) + b"".join(RUN.pack(generation, lsn, time, 1, 1, False) for time in times)
        producer.produce(stream.receipts_topic, receipt + hashlib.sha256(receipt).digest()[:CHECKSUM_BYTES], partition=0)
    if producer.flush(60):
        raise SystemExit(f"bench: could not write the receipts to {stream.receipts_topic} in 60 s")


def multiply_backlog(bench: Any) -> None:
    """Inserts copies of the table's rows with rising ids, which is faster than making new payloads and random ids."""
    columns = "aggregate_type, aggregate_id, event_type, payload"
    with bench.postgres.connect() as connection:
        connection.execute("SET synchronous_commit = off")
        for copy in range(1, BACKLOG_FACTOR):
            connection.execute(f"""DO $$ BEGIN FOR n IN 1..{bench.options.rows} BY {BACKLOG_PER_TX} LOOP
                INSERT INTO outbox (event_id, {columns})
                SELECT lpad(to_hex({copy * bench.options.rows} + seq), 32, '0')::uuid, {columns}
                FROM outbox WHERE seq >= n AND seq < n + {BACKLOG_PER_TX};
                COMMIT; END LOOP; END $$""")
    bench.postgres.sql("CHECKPOINT")


def measure_all(bench: Any) -> dict[str, pairs.Figures]:
    rows = bench.options.rows
    results: dict[str, pairs.Figures] = {}

    def new_streams() -> list[Stream]:
        streams = [Stream(bench) for _ in range(bench.options.runs)]
        for stream in streams:
            stream.start_once()
        return streams

    def measure(label: str, streams: list[Stream], backlog: int, end: str, logged: str) -> None:
        drains = []
        for stream in streams:
            drains.append(stream.drain(backlog, end))
            stream.expect_log(logged)
            bench.say(f"  {label}: {pairs.describe(drains[-1])}")
        results[label] = {name: report.median(drains, name) for name in drains[0]}

    bench.say("memory: loading")
    bench.postgres.fresh()
    large = new_streams()
    with_history = {runs: new_streams() for runs in HISTORIES}
    bench.postgres.load(rows, BACKLOG_PER_TX, bench.options.payload)
    end = bench.postgres.end()
    for runs, streams in with_history.items():
        for stream in streams:
            write_history(bench, stream, runs, end)
        measure(f"{rows:,} rows after receipts with {runs:,} runs", streams, rows, end, HISTORIES[runs])
    multiply_backlog(bench)
    measure(f"{rows * BACKLOG_FACTOR:,} rows", large, rows * BACKLOG_FACTOR, bench.postgres.end(), RECEIPTS_READ)
    return results


def table(results: dict[str, pairs.Figures]) -> None:
    columns = ["peak MiB", "start-up, s"]
    report.text_table(["memory", *columns], [[label, *(pairs.rounded(figures[name]) for name in columns)] for label, figures in results.items()])
