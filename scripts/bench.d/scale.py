"""A backlog is drained by one publisher, and by several shards at once: rows a second, and the CPU of each part."""

import time
from typing import Any

import report
from drain import WARM_UP
from processes import Watched
from publisher import Walpost

PARTS = {"walsenders": "walsender_cpu", "busiest walsender": "busiest_cpu", "walposts": "client_cpu", "broker": "broker_cpu"}

Figures = dict[str, float]


def publishers(bench: Any, count: int, topic: str) -> list[Walpost]:
    """The shards of one table, initialised. Their slots begin here."""
    shards = []
    for number in range(1, count + 1):
        walpost = Walpost(bench.work, bench.postgres, bench.kafka, f"walpost_{count}_{number}", topic, bench.properties)
        walpost.config.write_text(walpost.config.read_text().replace("[postgres]\n", f'[postgres]\nshard = "{number}/{count}"\n'))
        if count > 1:
            walpost.slot += f"_shard_{number}_of_{count}"
        walpost.init()
        shards.append(walpost)
    return shards


def drain(bench: Any, shards: list[Walpost], topic: str, rows: int) -> Figures:
    """From the start of the processes to the broker's last acknowledgement."""
    watch, senders = bench.stopwatch(), [Watched(bench.postgres, shard.slot) for shard in shards]
    for shard in shards:
        shard.start()

    def is_done() -> bool:
        for shard in shards:
            if shard.process and shard.process.poll() is not None:
                raise SystemExit(f"bench: walpost ended with {shard.process.returncode}; its log is {shard.log}")
        # Each look at /metrics costs walpost CPU, so the next one comes after a part of the time that seems left.
        published: float = sum(shard.published() for shard in shards)
        if published < rows:
            time.sleep(min(0.25, watch.seconds() * (rows - published) / max(published, 1) / 4))
        return published >= rows

    shards[0].wait(is_done, every=0.005)
    figures: Figures = watch.figures()
    decoding = [sender.look() for sender in senders]
    figures |= {"client_cpu": sum(shard.cpu() for shard in shards), "walsender_cpu": sum(decoding), "busiest_cpu": max(decoding)}
    figures["peak_bytes"] = sum(shard.peak() for shard in shards)
    for shard, sender in zip(shards, senders):
        shard.stop()
        sender.end()
    arrived = bench.kafka.count(topic)
    if arrived != rows:
        raise SystemExit(f"bench: {rows} rows were committed and {arrived} records are in {topic}")
    return figures


def measure(bench: Any, count: int, per_tx: str, name: str) -> tuple[int, Figures]:
    """One run in a database of its own, as one table has one number of shards at a time."""
    size = bench.options.rows if per_tx == "all" else min(int(per_tx), bench.options.rows)
    rows = bench.options.rows - bench.options.rows % size
    topic = f"bench-{bench.stamp}-{per_tx}-{count}-{name}"
    bench.postgres.fresh()
    shards = publishers(bench, count, topic)
    bench.kafka.make(topic)
    bench.postgres.load(rows, size, bench.options.payload)
    bench.quiet()
    figures = drain(bench, shards, topic, rows)
    bench.told(f"  {per_tx} in a transaction, {count} shards, {name}", figures, rows)
    bench.kafka.drop(topic)
    return rows, figures


def run(bench: Any) -> None:
    began, options = time.monotonic(), bench.options
    # Not counted: a broker that has just started takes four times the CPU.
    measure(bench, options.shards[0], options.per_tx[-1], WARM_UP)
    results: dict[tuple[str, int], dict[str, Any]] = {}
    for per_tx in options.per_tx:
        for number in range(1, options.runs + 1):
            for count in options.shards:
                rows, figures = measure(bench, count, per_tx, str(number))
                results.setdefault((per_tx, count), {"per_tx": per_tx, "shards": count, "rows": rows, "runs": []})["runs"].append(figures)
    bench.result |= {"scale": list(results.values()), "took_seconds": time.monotonic() - began}
    bench.postgres.fresh()


def table(result: dict[str, Any]) -> None:
    lines = []
    for one in result["scale"]:
        runs, rows = one["runs"], one["rows"]
        costs = [report.median(runs, part) / rows * 1e6 for part in PARTS.values()]
        lines.append([
            one["per_tx"], one["shards"], report.number(rows / report.median(runs, "seconds"), 0), report.number(report.spread(runs, "seconds")),
            *(report.number(cost) for cost in costs), report.number(report.median(runs, "peak_bytes") / 2**20, 0),
        ])
    report.text_table(["rows per transaction", "shards", "rows/s", "spread", *(f"{part} µs/row" for part in PARTS), "peak MiB"], lines)
