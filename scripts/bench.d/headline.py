"""The README's figures: walpost and tuned Debezium each drain a backlog, and then publish at a steady rate.

The setups need different servers, so scripts/bench runs this program once for each, with its name in BENCH_SETUP.
A file in the work folder collects the results, and the last setup prints the tables.
"""

import argparse
import json
import os
import statistics
from dataclasses import asdict, dataclass
from typing import Any

import latency
import pairs
import processes
import report
import warming
from confluent_kafka import Consumer, TopicPartition
from publishing import Running, publishing

PEER = "debezium-tuned"
PUBLISHERS = {"walpost": "walpost", PEER: "Debezium, tuned"}
# Commits a second that warm the brokers. A backlog alone has too few requests to make a JVM compile their code.
WARM_UP_RATE = 1000
# The timeout of a wait applies to this many records, so that it does not limit the size of a backlog.
RECORDS_PER_WAIT = 50_000


@dataclass(frozen=True)
class Setup:
    round_trip_ms: int
    partitions: int
    events_per_second: int
    brokers: int = 1

    def label(self) -> str:
        return f"{self.round_trip_ms} ms, {self.partitions}, {self.events_per_second:,}" + ("; three replicas" if self.brokers == 3 else "")


NEAR = Setup(round_trip_ms=2, partitions=6, events_per_second=1000)
BUSY = Setup(round_trip_ms=2, partitions=6, events_per_second=4000)
DISTANT = Setup(round_trip_ms=20, partitions=200, events_per_second=1000)
REPLICATED = Setup(round_trip_ms=2, partitions=48, events_per_second=300, brokers=3)
SETUPS = {"near": NEAR, "busy": BUSY, "distant": DISTANT, "replicated": REPLICATED}


def current_setup() -> Setup:
    return SETUPS[os.environ["BENCH_SETUP"]]


def configure(options: argparse.Namespace) -> None:
    """Sets the options from which the proxy, the topics and walpost's configuration are made."""
    setup = current_setup()
    options.round_trip = setup.round_trip_ms
    options.partitions = setup.partitions
    # The README shows what a user gets, so walpost has its default codec here. Debezium keeps lz4 as part of its tuning.
    options.property = ["compression.type=none", *options.property]


def second_half_rate(running: Running, backlog: int, ends: list[TopicPartition]) -> float:
    """Returns the records a second in the second half of the backlog, which lies before the offsets `ends`.

    It reads the broker's timestamps, because that half can be too short to time by polling.
    """
    limits = {end.partition: end.offset for end in ends}
    consumer = Consumer({"bootstrap.servers": running.kafka.direct, "group.id": "bench", "enable.auto.commit": False})
    consumer.assign(running.starts)
    appended_ms: list[int] = []
    while len(appended_ms) < backlog:
        record: Any = consumer.poll(60)
        if record is None or record.error():
            raise SystemExit(f"bench: could read only {len(appended_ms)} of {backlog} records from {running.topic}")
        if record.offset() < limits[record.partition()]:
            appended_ms.append(record.timestamp()[1])
    consumer.close()
    middle = statistics.median_low(appended_ms)
    later = [at for at in appended_ms if at > middle]
    if not later:
        raise SystemExit("bench: the backlog is too small to time; raise --rows")
    return len(later) * 1000 / (max(later) - middle)


def commit(bench: Any, rows: int, rate: int) -> None:
    bench.postgres.sql(latency.LOAD.format(rows=rows, rate=rate, pad=max(1, bench.options.payload - 60)))


def wait_for_records(running: Running, records: int) -> None:
    for count in [*range(RECORDS_PER_WAIT, records, RECORDS_PER_WAIT), records]:
        latency.wait_for(running.published, count, 0.5)


def warm_brokers(bench: Any, backlog: int) -> None:
    # The brokers' JVMs share the cores, so several take longer to warm up.
    commits = bench.options.warm_up * len(bench.kafka.folders)
    with publishing(bench, "walpost", backlog) as running:
        wait_for_records(running, backlog)
        commit(bench, commits, WARM_UP_RATE)
        wait_for_records(running, backlog + commits)


def measure(bench: Any, who: str, backlog: int, rate: int) -> pairs.Figures:
    skipped = rate * latency.SKIPPED_SECONDS
    rows = rate * bench.options.seconds
    with publishing(bench, who, backlog) as running:
        wait_for_records(running, backlog)
        reader = latency.Reader(bench.kafka, running.topic, skipped + rows)
        # After a fast drain the backlog is not yet on disk, and writing it out can stall the measured commits.
        os.sync()
        # The latency includes the commit's write to the disk.
        bench.postgres.set(fsync="on", synchronous_commit="on")
        bench.quiet()
        commit(bench, skipped, rate)
        watch = bench.stopwatch()
        cpu_before = processes.cpu(running.pid)
        commit(bench, rows, rate)
        cpu = processes.cpu(running.pid) - cpu_before
        used = watch.figures()
        wait_for_records(running, backlog + skipped + rows)
        bench.postgres.set(fsync="off")
        # The topic is read last, so that no consumer takes CPU from the publisher.
        reader.start()
        reader.wait_for(skipped + rows)
        reader.join(30)
        seconds = latency.shares(reader.appended[skipped:])
        return {
            "backlog rows/s": second_half_rate(running, backlog, reader.starts),
            "events/s": rows / used["seconds"],
            "p50 ms": seconds["p50"] * 1000,
            "p99 ms": seconds["p99"] * 1000,
            "publisher µs": cpu / rows * 1e6,
            "brokers µs": used["broker_cpu"] / rows * 1e6,
            "peak MiB": processes.peak(running.pid) / 2**20,
        }


def run(bench: Any) -> None:
    setup = current_setup()
    assert len(bench.kafka.folders) == setup.brokers, f"{len(bench.kafka.folders)} brokers run for {setup}"
    backlog = bench.options.rows
    bench.say(f"{setup.label()}: warming the brokers")
    warm_brokers(bench, backlog)
    costs = ["p50 ms", "publisher µs"]
    warming.warm(bench, f"{PEER} ({setup.label()})", lambda: measure(bench, PEER, backlog, setup.events_per_second), ["backlog rows/s"], costs)
    runs = pairs.alternate(bench, list(PUBLISHERS), lambda who: measure(bench, who, backlog, setup.events_per_second), warm_up=False)
    collected = bench.work / "headline.json"
    if not collected.exists():
        # The setups replace these options.
        for name in ("round_trip", "partitions", "rate", "brokers", "peer", "peers"):
            del bench.result["options"][name]
    else:
        bench.result = json.loads(collected.read_text())
    bench.result.setdefault("setups", {})[setup.label()] = asdict(setup) | {"runs": runs}
    report.save(bench.result, collected)
    # The next setup's proxy listens on the same port.
    bench.proxy.stop()


def medians(result: dict[str, Any], setup: Setup, who: str) -> pairs.Figures:
    runs = result["setups"][setup.label()]["runs"][who]
    return {name: report.median(runs, name) for name in runs[0]}


def backlog_rate(result: dict[str, Any], setup: Setup, who: str) -> str:
    """Returns the median and the range, because this rate follows the walsender's, which varies much."""
    rates = [round(run["backlog rows/s"], -2) for run in result["setups"][setup.label()]["runs"][who]]
    return f"{statistics.median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"


def summary_column(result: dict[str, Any], who: str) -> dict[str, str]:
    """Returns one publisher's cells of the README's table, by the label of their row."""
    near = medians(result, NEAR, who)
    return {
        "median from INSERT to the broker's log, with a round trip of 2 ms and 6 partitions": f"{near['p50 ms']:.1f} ms",
        "events a second in a backlog whose transactions each update one row and write one event": backlog_rate(result, NEAR, who),
        "peak memory, backlog included; Debezium's heap has 1 GiB": f"{near['peak MiB']:,.0f} MiB",
    }


def detail_row(result: dict[str, Any], setup: Setup, who: str) -> dict[str, str]:
    """Returns a row of the table in docs/reference/performance.md, by the headings of its columns."""
    figures = medians(result, setup, who)
    p99s = [run["p99 ms"] for run in result["setups"][setup.label()]["runs"][who]]
    return {
        "round trip to Kafka, partitions, events a second": setup.label() if who == "walpost" else "",
        "publisher": PUBLISHERS[who],
        "backlog, rows/s": backlog_rate(result, setup, who),
        "p50": f"{figures['p50 ms']:.1f} ms",
        "p99, and its range": f"{figures['p99 ms']:,.1f} ms ({min(p99s):,.1f} to {max(p99s):,.1f})",
        "its CPU an event": f"{figures['publisher µs']:,.0f} µs",
        "the brokers'": f"{figures['brokers µs']:,.0f} µs",
        "peak memory": f"{figures['peak MiB']:,.0f} MiB",
    }


def print_markdown(header: list[str], rows: list[list[str]]) -> None:
    lines = [f"| {' | '.join(cells)} |" for cells in [header, *rows]]
    print(lines[0], "|---" * len(header) + "|", *lines[1:], "", sep="\n")


def table(result: dict[str, Any]) -> None:
    setups = [SETUPS[part] for part in result["options"]["parts"]]
    if len(result["setups"]) < len(setups):
        return
    if NEAR in setups:
        ours, theirs = (summary_column(result, who) for who in PUBLISHERS)
        header = [f"on {result['machine']['cores']} cores ([method](docs/reference/performance.md))", "walpost", "Debezium 3.8, tuned"]
        print_markdown(header, [[label, ours[label], theirs[label]] for label in ours])
    details = [detail_row(result, setup, who) for setup in setups for who in PUBLISHERS]
    print_markdown(list(details[0]), [list(row.values()) for row in details])
    for setup in setups:
        for who in PUBLISHERS:
            reached = medians(result, setup, who)["events/s"]
            if reached < 0.95 * setup.events_per_second:
                print(f"In setup \"{setup.label()}\" with {who}, PostgreSQL committed only {reached:,.0f} events a second.")
