"""Rows are marked as sent beside many sent ones and a fixed rate of inserts: how soon, and what the latency of events is meanwhile."""

import statistics
import threading
from typing import Any

from latency import LOAD, Reader
from publisher import Walpost

KEYS = "unsent = \"status <> 'SENT'\"\nmark_sent = \"status = 'SENT', sent_at = clock_timestamp()\""
UNSENT = "SELECT count(*) FROM outbox WHERE status <> 'SENT'"
# Whether each run has the keys. This order cancels a steady drift of the machine.
RUNS = (False, True, True, False)
WARM_UP_SECONDS = 5
WARM_UP_ROWS = 60_000


def prepare(bench: Any, walpost: Walpost) -> None:
    """Creates the table with its sent rows. The slot comes after them."""
    options, postgres = bench.options, bench.postgres
    walpost.init()
    postgres.sql("SELECT pg_drop_replication_slot('walpost')")
    postgres.sql("DROP SCHEMA walpost CASCADE")
    # Rising ids, and one payload for all, keep the load short.
    postgres.sql(f"""
        ALTER TABLE outbox ADD status text NOT NULL DEFAULT 'READY', ADD sent_at timestamptz;
        INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload, status, sent_at)
        SELECT lpad(to_hex(i), 32, '0')::uuid, 'order', mod(i, 1000)::text, 'OrderCreated',
          (SELECT jsonb_build_object('pad', repeat('x', {options.payload}))), 'SENT', now()
        FROM generate_series(1, {options.old}) i;
        CREATE INDEX ON outbox (seq) WHERE status <> 'SENT'""")
    postgres.sql("VACUUM ANALYZE outbox")
    postgres.sql("CHECKPOINT")


def measure(bench: Any, walpost: Walpost, topic: str, has_keys: bool) -> dict[str, Any]:
    options, postgres = bench.options, bench.postgres
    skipped, rows = options.rate * WARM_UP_SECONDS, options.rate * options.seconds
    walpost.start()
    end = postgres.end()
    walpost.wait(lambda: postgres.reached("walpost", end))
    if has_keys:
        walpost.wait(lambda: not postgres.one(UNSENT), every=0.5)
    first = postgres.one("SELECT max(seq) FROM outbox") + skipped
    reader = Reader(bench.kafka, topic, skipped + rows)
    load = threading.Thread(target=postgres.sql, args=[LOAD.format(rows=skipped + rows, rate=options.rate, pad=max(1, options.payload - 60))])
    load.start()
    # The runs without the keys count too, so that both bear that cost.
    unsent = []
    with postgres.connect() as connection:
        while load.is_alive():
            unsent.append(connection.execute(f"{UNSENT} AND seq > {first - skipped}").fetchone()[0])
            load.join(1)
    # The topic is read afterwards, so that no consumer takes CPU during the run.
    reader.start()
    reader.wait_for(skipped + rows)
    figures: dict[str, Any] = {"keys": has_keys, "latency": statistics.median(reader.appended[skipped:])}
    if has_keys:
        walpost.wait(lambda: not postgres.one(UNSENT), every=0.5)
        waits = postgres.one(f"""SELECT percentile_cont(ARRAY[0.5, 0.99]) WITHIN GROUP (ORDER BY extract(epoch FROM sent_at - occurred_at))
            FROM outbox WHERE seq > {first}""")
        third = -(-len(unsent) // 3)
        figures |= {"marked": waits, "unsent": [max(unsent[at:at + third]) for at in range(0, len(unsent), third)], "samples": unsent}
    walpost.stop()
    # The rows of a run without the keys would be strays in the next one.
    postgres.sql("UPDATE outbox SET status = 'SENT', sent_at = now() WHERE status <> 'SENT'")
    return figures


def run(bench: Any) -> None:
    postgres, topic = bench.postgres, bench.new_topic()

    def publisher(has_keys: bool) -> Walpost:
        return Walpost(bench.work, postgres, bench.kafka, "walpost", topic, bench.properties, outbox=KEYS if has_keys else "")

    prepare(bench, publisher(False))
    bench.kafka.make(topic, {"message.timestamp.type": "LogAppendTime"})
    walpost = publisher(True)
    walpost.init(())
    # The broker's JVM compiles its code before anything is measured.
    walpost.start()
    postgres.load(min(WARM_UP_ROWS, bench.options.old), 1, bench.options.payload)
    walpost.wait(lambda: not postgres.one(UNSENT), every=0.5)
    walpost.stop()
    postgres.set(autovacuum="on", fsync="on", synchronous_commit="on")
    bench.result["marking"] = []
    for has_keys in RUNS:
        figures = measure(bench, publisher(has_keys), topic, has_keys)
        bench.result["marking"].append(figures)
        bench.say(f"  {'with' if has_keys else 'without'} the keys: median latency {figures['latency'] * 1000:.2f} ms")
    postgres.set(fsync="off")
    bench.kafka.drop(topic)


def table(result: dict[str, Any]) -> None:
    import report
    runs = result["marking"]
    rows = [
        ["yes", f"{one['latency'] * 1000:.2f}", *(f"{wait:.1f}" for wait in one["marked"]), " / ".join(map(str, one["unsent"]))]
        if one["keys"] else ["no", f"{one['latency'] * 1000:.2f}", "", "", ""]
        for one in runs
    ]
    report.text_table(["keys", "to the broker's log, p50, ms", "until marked, p50, s", "p99", "most unsent rows in each third"], rows)
    with_keys, without = (statistics.mean(one["latency"] for one in runs if one["keys"] == keys) for keys in (True, False))
    print(f"median latency with the keys ÷ without: {with_keys / without:.2f}")
