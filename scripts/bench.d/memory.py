"""The most memory that walpost takes, whatever the backlog, the transaction and the broker are like, and its CPU per row."""

import os
import signal
import time

import consumer_memory
import pairs
import report
import slow_backlog
from publisher import Walpost

SMALL, MIDDLE, LARGE_TRANSACTION, STALLED = 100_000, 1_000_000, 1_000_000, 300_000


def peak(bench, name, rows, per_tx, stall=0):
    postgres, kafka = bench.postgres, bench.kafka
    bench.say(f"{name}: loading {rows:,} rows")
    postgres.fresh()
    topics = [f"bench-{bench.stamp}-{name}-{n}" for n in range(bench.options.runs)]
    publishers = [Walpost(bench.work, postgres, kafka, f"walpost_{n}", topic, bench.properties) for n, topic in enumerate(topics)]
    for walpost in publishers:
        walpost.init()
    postgres.load(rows, per_tx, bench.options.payload)
    end = postgres.end()
    runs = [drain(bench, walpost, topic, rows, end, stall) for walpost, topic in zip(publishers, topics)]
    return {"name": name, "rows": rows, "per_tx": per_tx, **{figure: report.median(runs, figure) for figure in runs[0]}}


def drain(bench, walpost, topic, rows, end, stall):
    postgres, kafka = bench.postgres, bench.kafka
    kafka.make(topic)
    walpost.start()
    if stall:
        walpost.wait(lambda: walpost.published() > 0, every=0.005)
        broker = bench.broker()
        os.kill(broker, signal.SIGSTOP)
        try:
            time.sleep(stall)
        finally:
            os.kill(broker, signal.SIGCONT)
    walpost.wait(lambda: walpost.published() >= rows, 3600, 0.1)
    cpu = walpost.cpu()
    walpost.wait(lambda: postgres.reached(walpost.slot, end), every=0.1)
    most = walpost.peak()
    walpost.stop()
    kafka.drop(topic)
    bench.say(f"  {most / 2**20:.0f} MiB")
    return {"peak_bytes": most, "us_per_row": cpu / rows * 1e6}


def run(bench):
    if "publisher" in bench.options.parts:
        run_publisher(bench)
    bench.result["pairs"] = {}
    slow_backlog.run(bench)
    bench.result["reader_memory"] = consumer_memory.peaks(bench)


def run_publisher(bench):
    # A cold broker is slow, so more rows would be in flight.
    peak(bench, "warm-up", SMALL, 100)
    bench.result["memory"] = [
        peak(bench, "small", SMALL, 100),
        peak(bench, "middle", MIDDLE, 100),
        peak(bench, "large", bench.options.backlog, 100),
        peak(bench, "one-transaction", LARGE_TRANSACTION, LARGE_TRANSACTION),
        peak(bench, "stalled", STALLED, 100, bench.options.stall),
    ]
    bench.postgres.fresh()


def table(result):
    pairs.table(result)
    if result["reader_memory"]:
        report.text_table(["what", "peak MiB"], [[name, report.number(peak / 2**20, 0)] for name, peak in result["reader_memory"].items()])
    if "memory" not in result:
        return
    names = {"small": "backlog", "middle": "backlog", "large": "backlog", "one-transaction": "one transaction", "stalled": f"broker stopped for {result['options']['stall']} s"}
    rows = [[f"{names[m['name']]}, {m['rows']:,} rows", report.number(m["peak_bytes"] / 2**20, 0), report.number(m["us_per_row"], 1)] for m in result["memory"]]
    report.text_table(["what", "peak MiB", "CPU µs/row"], rows)
    small, middle, large = result["memory"][:3]
    print(f"large ÷ small backlog, peak: {large['peak_bytes'] / small['peak_bytes']:.2f}; large ÷ middle, CPU per row: {large['us_per_row'] / middle['us_per_row']:.2f}")
