"""What publisher, consumer and commands take from PostgreSQL: its CPU and WAL for an event, and their longest lock."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import audit
import cleanup
import processes
import report
from publisher import Walpost

LOOK_SECONDS = 0.02
# A lock lasts to the end of its transaction, so the transaction's age is an upper limit.
OLDEST_LOCK = """SELECT coalesce(extract(epoch FROM max(clock_timestamp() - xact_start)), 0)::float8
  FROM pg_stat_activity JOIN pg_locks USING (pid)
  WHERE starts_with(application_name, 'walpost') AND relation = %s::regclass AND granted"""
HANDLER = """CREATE TABLE {name} (id bigint PRIMARY KEY, status text);
  CREATE FUNCTION on_{name}(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO {name} VALUES (((e).payload->>'order')::bigint, (e).payload->>'status'); {pause} END $$"""
SLOW_EVENTS = 4000


def longest_lock(session: Any, table: str, over: threading.Event) -> float:
    longest = 0.0
    while not over.wait(LOOK_SECONDS):
        longest = max(longest, session.execute(OLDEST_LOCK, [table]).fetchone()[0])
    return longest


@contextmanager
def measuring(bench: Any, name: str, table: str, events: int) -> Iterator[Any]:
    """Measures the block from a checkpoint on. It yields a session whose CPU does not count."""
    postgres, over = bench.postgres, threading.Event()
    postmaster = int(postgres.one("SELECT pg_read_file('postmaster.pid')").split()[0])
    postgres.sql("CHECKPOINT")
    bench.quiet()
    with postgres.connect() as session, ThreadPoolExecutor(1) as pool:
        own = session.info.backend_pid
        wal, cpu = postgres.end(), processes.server_cpu(postmaster, own)
        lock = pool.submit(longest_lock, session, table, over)
        try:
            yield session
        finally:
            over.set()
        figures = {"cpu_us": (processes.server_cpu(postmaster, own) - cpu) / events * 1e6, "wal_bytes": postgres.wal_since(wal) / events,
                   "lock_seconds": lock.result()}
    bench.result["resources"].setdefault(name, []).append(figures)
    bench.say(f"  {name}: {figures}")


def consume(bench: Any, topic: str, name: str, events: int, pause: str = "") -> None:
    source = f'[[consumer]]\nname = "{name}_{topic.replace("-", "_")}"\nfrom = "earliest"\nfunction = "public.on_{name}"'
    consumer = Walpost(bench.work, bench.postgres, bench.kafka, name, topic, bench.properties, source=source)
    bench.postgres.sql(HANDLER.format(name=name, pause=pause))
    settled = "SELECT coalesce(sum(next_offset), 0) FROM walpost.consumer_position WHERE starts_with(consumer, %s)"
    with measuring(bench, f"consume, {name} function", name, events) as session:
        consumer.start("consume")
        consumer.wait(lambda: session.execute(settled, [name]).fetchone()[0] >= events, every=0.2)
        consumer.stop()


def run_once(bench: Any) -> None:
    postgres, rows, topic = bench.postgres, max(bench.options.rows, SLOW_EVENTS) // 100 * 100, bench.new_topic()
    postgres.fresh()
    postgres.set(full_page_writes="on", fsync="on")
    walpost = Walpost(bench.work, postgres, bench.kafka, "walpost", topic, bench.properties, more=cleanup.CLEANUP)
    walpost.init()
    bench.kafka.make(topic)
    postgres.load(rows, 100, bench.options.payload)
    postgres.sql("VACUUM ANALYZE outbox")
    with measuring(bench, "run", "outbox", rows):
        walpost.start()
        walpost.wait(lambda: walpost.published() >= rows, every=0.2)
        walpost.stop()
    consume(bench, topic, "quick", rows)
    consume(bench, topic, "slow", SLOW_EVENTS, "PERFORM pg_sleep(0.01);")
    for arguments in (["audit"], ["replay", "--from-seq", "1"], ["cleanup"]):
        with measuring(bench, arguments[0], "outbox", rows):
            audit.command(walpost, *arguments)
    if left := postgres.one("SELECT count(*) FROM outbox"):
        raise SystemExit(f"bench: resources: cleanup left {left} rows")
    bench.kafka.drop(topic)


def run(bench: Any) -> None:
    bench.result["resources"] = {}
    for _ in range(bench.options.runs):
        run_once(bench)


def table(result: dict[str, Any]) -> None:
    rows = [
        [name, report.number(report.median(runs, "cpu_us"), 1), report.number(report.median(runs, "wal_bytes"), 0),
         report.number(max(run["lock_seconds"] for run in runs))]
        for name, runs in result["resources"].items()
    ]
    report.text_table(["", "server's CPU, µs an event", "WAL, bytes an event", "longest lock of all runs, s"], rows)
