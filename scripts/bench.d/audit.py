"""What `audit` and `find` promise at size: no false alarm under load, a stopped broker, bounded memory, a quick search."""

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import report
from pairs import Figures
from publisher import Walpost

RUNS, RATE, WAITING = 10, 2000, 50_000
MOST_MIB, MOST_SECONDS, FIND_SECONDS = 600, 180, 2

# Ids that rise keep their index cheap to build.
LOAD = """DO $$ BEGIN SET synchronous_commit = off; FOR n IN 0..{batches} - 1 LOOP
  INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload)
  SELECT lpad(to_hex(i), 32, '0')::uuid, 'order', (i % 50000)::text, 'OrderCreated', to_jsonb(i)
  FROM generate_series({first} + n * 1000, {first} + n * 1000 + 999) i; COMMIT; END LOOP; END $$"""
INSERT = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', (random() * 100)::int::text, 'OrderCreated', '{}' FROM generate_series(1, 5)"""
WRITERS, ROWS_PER_COMMIT = 2, 5


@dataclass
class Run:
    answer: Any
    seconds: float
    peak_mib: float


def expect(holds: bool, what: object) -> None:
    if not holds:
        raise SystemExit(f"bench: audit: {what}")


def command(walpost: Any, *arguments: str, code: int = 0) -> Run:
    began = time.monotonic()
    with subprocess.Popen([walpost.binary, "--config", walpost.config, *arguments, "--json"], stdout=subprocess.PIPE) as process:
        assert process.stdout
        out = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    expect(process.returncode == code, f"`walpost {' '.join(arguments)}` ended with {process.returncode}: {out[:2000]!r}")
    return Run(json.loads(out), time.monotonic() - began, usage.ru_maxrss / 1024)


def fresh(bench: Any, name: str, binary: str | None = None) -> tuple[Any, str]:
    bench.postgres.fresh()
    topic = f"bench-{bench.stamp}-audit-{name}"
    walpost = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topic, bench.properties, binary=binary)
    walpost.init()
    bench.kafka.make(topic)
    return walpost, topic


def publish(bench: Any, walpost: Any) -> None:
    end = bench.postgres.end()
    walpost.start()
    walpost.wait(lambda: bench.postgres.reached("walpost", end), every=0.2)
    walpost.stop()


def write(postgres: Any, is_over: Callable[[], bool]) -> None:
    began, commits = time.monotonic(), 0
    with postgres.connect() as connection:
        connection.execute("SET synchronous_commit = off")
        while not is_over():
            connection.execute(INSERT)
            commits += 1
            time.sleep(max(0.0, began + commits * ROWS_PER_COMMIT * WRITERS / RATE - time.monotonic()))


def under_load(bench: Any) -> list[list[str]]:
    walpost, topic = fresh(bench, "load")
    walpost.start()
    over, began = threading.Event(), time.monotonic()
    writers = [threading.Thread(target=write, args=(bench.postgres, over.is_set)) for _ in range(WRITERS)]
    try:
        for writer in writers:
            writer.start()
        walpost.wait(lambda: walpost.published() >= RATE)
        runs = [command(walpost, "audit", "--values") for _ in range(RUNS)]
    finally:
        over.set()
        for writer in writers:
            writer.join()
    rate = bench.postgres.one("SELECT count(*) FROM outbox") / (time.monotonic() - began)
    walpost.stop()
    bench.kafka.drop(topic)
    for outbox in (run.answer["outboxes"][0] for run in runs):
        expect(outbox["rows"] == outbox["found"] + outbox["pending"] > 0, outbox)
    expect(rate >= RATE * 0.9, f"only {rate:.0f} inserts a second")
    return [row(f"slowest of {RUNS} audits under {rate:,.0f} inserts/s, no fault", max(runs, key=lambda run: run.seconds))]


def broker_stopped(bench: Any) -> list[list[str]]:
    walpost, topic = fresh(bench, "stopped")
    broker = bench.broker()
    os.kill(broker, signal.SIGSTOP)
    try:
        bench.postgres.sql(LOAD.format(first=1, batches=WAITING // 1000))
        run = command(walpost, "audit")
    finally:
        os.kill(broker, signal.SIGCONT)
    bench.kafka.drop(topic)
    expect(run.answer["outboxes"][0]["pending"] == WAITING, run.answer)
    return [row(f"Kafka stopped, {WAITING:,} pending", run)]


def half_of_rows(bench: Any) -> int:
    return max(1, int(bench.options.audited) // 2000) * 1000


def fill(bench: Any, walpost: Any) -> str:
    """Publishes the large table but for one row, and returns that row's event id."""
    postgres, half = bench.postgres, half_of_rows(bench)
    bench.say(f"loading and publishing {2 * half:,} rows")
    postgres.sql(LOAD.format(first=1, batches=half // 1000))
    publish(bench, walpost)
    # A row that the slot passes without a record.
    lost = "eeeeeeee-0000-4000-8000-000000000000"
    postgres.sql(f"""DO $$ BEGIN PERFORM walpost.quiet();
      INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type) VALUES ('{lost}', 'order', '1', 'Lost'); END $$""")
    postgres.sql(LOAD.format(first=half + 1, batches=half // 1000))
    publish(bench, walpost)
    return lost


def of_both_builds(bench: Any) -> Callable[[str], Figures]:
    """Returns the function that audits the large table with a binary. The earlier build can also read the migrated schema."""
    walpost, _ = fresh(bench, "large", bench.options.against)
    walpost.binary = os.environ["BENCH_WALPOST"]
    walpost.init()
    fill(bench, walpost)

    def measure(binary: str) -> Figures:
        walpost.binary = binary
        bench.quiet()
        whole = command(walpost, "audit", code=3)
        expect(whole.answer["outboxes"][0]["found"] == 2 * half_of_rows(bench), whole.answer)
        sound = command(walpost, "audit", "--to-seq", str(half_of_rows(bench)))
        return {"all rows, one missing, seconds": whole.seconds, "first half, no fault, seconds": sound.seconds, "peak MiB": whole.peak_mib}

    return measure


def large(bench: Any) -> list[list[str]]:
    postgres, half = bench.postgres, half_of_rows(bench)
    walpost, topic = fresh(bench, "large")
    lost = fill(bench, walpost)
    rows = []
    for memory in ("512MiB", "64MiB"):
        run = command(walpost, "audit", "--memory", memory, code=3)
        outbox = run.answer["outboxes"][0]
        expect(outbox["found"] == 2 * half and sum(outbox["faults"].values()) == 1 and outbox["examples"][0]["event_id"] == lost, outbox)
        expect(run.peak_mib < MOST_MIB and (memory == "64MiB" or run.seconds < MOST_SECONDS), run)
        rows.append(row(f"{outbox['rows']:,} rows, one missing, {memory}, {outbox['passes']} passes", run))
        bench.say("  ".join(rows[-1]))
    # The cheapest way to twice as many records.
    command(walpost, "replay", "--from-seq", "1")
    ids = [postgres.one("SELECT event_id::text FROM outbox WHERE seq = %s", seq) for seq in (1, half // 2, half + 7, 2 * half)]
    runs = [command(walpost, "find", one) for one in ids]
    for run in runs:
        expect(run.answer["proof"] == "record" and run.seconds < FIND_SECONDS, run)
    records = bench.kafka.count(topic)
    rows.append(row(f"slowest of {len(runs)} finds in {records:,} records", max(runs, key=lambda run: run.seconds)))
    rows.append(row("find of an id that no event has", command(walpost, "find", "ffffffff-0000-4000-8000-000000000000", code=3)))
    bench.kafka.drop(topic)
    return rows


def row(what: str, run: Run) -> list[str]:
    return [what, f"{run.seconds:.2f}", f"{run.peak_mib:.0f}"]


def run(bench: Any) -> None:
    bench.result["audit"] = under_load(bench) + large(bench) + broker_stopped(bench)


def table(result: dict[str, Any]) -> None:
    report.text_table(["", "seconds", "peak, MiB"], result["audit"])
