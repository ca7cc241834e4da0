"""Single rows committed at fixed rates: the time until a consumer has them, and the CPU that each part takes for one."""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import latency
import report
import warming
from publishing import publishing

RATES = [50, 1000, 10000]
# A session waits for the disk at each commit, so a high rate needs several.
RATE_OF_A_SESSION = 1000
# Transactions that make the broker's JVM compile its code before anything is measured.
WARM_UP = 60_000
PARTS = ["publisher", "walsender", "broker"]


def cpu(pid: int) -> float:
    """CPU seconds of a process's living threads, to the microsecond."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            total += int((thread / "schedstat").read_text().split()[0])
    return total / 1e9


def commit(bench: Any, rate: int, rows: int) -> None:
    sessions = -(-rate // RATE_OF_A_SESSION)
    load = latency.LOAD.format(rows=rows // sessions, rate=rate // sessions, pad=max(1, bench.options.payload - 60))
    with ThreadPoolExecutor(sessions) as writers:
        list(writers.map(bench.postgres.sql, [load] * sessions))


def measure(bench: Any, who: str, label: str) -> list[dict[str, Any]]:
    seconds, results = bench.options.seconds, []
    with publishing(bench, who) as running:
        postgres = bench.postgres
        reader = latency.Reader(bench.kafka, running.topic, WARM_UP + seconds * sum(RATES))
        reader.start()
        commit(bench, max(RATES), WARM_UP)
        reader.wait_for(WARM_UP)
        # What the commit itself costs belongs to the latency.
        postgres.set(fsync="on", synchronous_commit="on")
        walsender = postgres.one("SELECT active_pid FROM pg_replication_slots WHERE database = current_database()")
        pids = dict(zip(PARTS, [running.pid, walsender, bench.broker()], strict=True))
        for rate in RATES:
            bench.quiet()
            rows, first = rate * seconds, len(reader.ages)
            before, began = {part: cpu(pid) for part, pid in pids.items()}, time.monotonic()
            commit(bench, rate, rows)
            took = time.monotonic() - began
            reader.wait_for(first + rows)
            costs = {part: (cpu(pid) - before[part]) / rows * 1e6 for part, pid in pids.items()}
            result = {"who": who, "rate": rate, "reached": rows / took} | costs | latency.shares(reader.ages[first:])
            bench.say(f"  {who} {label}, {rate}/s: p50 {result['p50'] * 1000:.2f} ms, {costs['publisher']:.0f} µs an event")
            results.append(result)
        reader.join(30)
        postgres.set(fsync="off")
    return results


def warm(bench: Any, peer: str) -> None:
    costs = [f"CPU at {rate}/s, µs/event" for rate in RATES]

    def measured() -> dict[str, float]:
        return dict(zip(costs, (one["publisher"] for one in measure(bench, peer, "warm-up")), strict=True))

    warming.warm(bench, peer, measured, costs=costs)


def run(bench: Any) -> None:
    for peer in bench.options.peers:
        warm(bench, peer)
    publishers = ["walpost", *bench.options.peers]
    bench.result["steady"] = [one for number in range(bench.options.runs) for who in publishers for one in measure(bench, who, str(number + 1))]


def medians(result: dict[str, Any]) -> dict[tuple[int, str], dict[str, float]]:
    """Of all runs, by rate and publisher."""
    groups: dict[tuple[int, str], list[dict[str, Any]]] = {}
    for one in sorted(result["steady"], key=lambda one: one["rate"]):
        groups.setdefault((one["rate"], one["who"]), []).append(one)
    names = ["reached", "p50", "p99", *PARTS]
    return {key: {name: statistics.median(one[name] for one in runs) for name in names} for key, runs in groups.items()}


def table(result: dict[str, Any]) -> None:
    rows = [
        [f"{rate:,}: {who}", f"{of['reached']:,.0f}", *(f"{of[q] * 1000:.2f}" for q in ("p50", "p99")), *(f"{of[part]:,.0f}" for part in PARTS)]
        for (rate, who), of in medians(result).items()
    ]
    report.text_table(["commits a second", "reached", "p50 ms", "p99 ms", *(f"{part} µs" for part in PARTS)], rows)
    print("Times are from just before the commit to a consumer. CPU is that of an event, with what the part uses when idle.")


def plot(result: dict[str, Any], file: str) -> None:
    """Latency and the publisher's CPU over the rate."""
    from matplotlib.figure import Figure

    figure, found = Figure(figsize=(9, 3.2), layout="tight"), medians(result)
    publishers = list(dict.fromkeys(who for _, who in found))
    charts = [("p50", 1000, "commit to consumer, p50, ms"), ("p99", 1000, "commit to consumer, p99, ms"), ("publisher", 1, "CPU an event, µs")]
    for number, (name, scale, title) in enumerate(charts):
        axes = figure.add_subplot(1, len(charts), number + 1, title=title, xlabel="commits a second")
        for at, (who, colour) in enumerate(zip(publishers, ["#336791", "#999999"], strict=False)):
            places = [n + 0.4 * (at - (len(publishers) - 1) / 2) for n in range(len(RATES))]
            values = [found[rate, who][name] * scale for rate in RATES]
            bars = axes.bar(places, values, 0.38, color=colour, label=who)
            axes.bar_label(bars, [f"{value:.1f}" if value < 10 else f"{value:.0f}" for value in values], fontsize=8)
        axes.set_xticks(range(len(RATES)), [f"{rate:,}" for rate in RATES])
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[-1].legend(frameon=False)
    figure.savefig(file)
