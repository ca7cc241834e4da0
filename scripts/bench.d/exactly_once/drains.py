"""One backlog, drained in turn exactly once and at least once by the same binary."""

from typing import Any

import headline
import pairs
from arguments import BACKLOG_PER_TX
from confluent_kafka.cimpl import NewTopic
from proxy import Proxy

from .mode import AT_LEAST_ONCE, EXACTLY_ONCE, RECEIPTS_READ, Stream

# In bytes a second. That link takes longer than Kafka's default timeout of a transaction for these rows.
SLOW_LINK = 150_000
SLOW_LINK_ROWS = 40_000
TRANSACTION_LOG = "__transaction_state"
# As transaction.state.log.num.partitions in scripts/lib/services/kafka/server.properties.
TRANSACTION_LOG_PARTITIONS = 4


def replicate_transaction_log(kafka: Any) -> None:
    """Recreates the log with three replicas. The brokers' settings give it one, which would make commits too cheap."""
    if TRANSACTION_LOG in kafka.admin.list_topics(timeout=30).topics:
        kafka.drop(TRANSACTION_LOG)
    config = {"cleanup.policy": "compact", "compression.type": "uncompressed", "min.insync.replicas": "2"}
    kafka.admin.create_topics([NewTopic(TRANSACTION_LOG, TRANSACTION_LOG_PARTITIONS, 3, config=config)])[TRANSACTION_LOG].result(60)


def load(bench: Any, rows: int, builds: dict[str, str], runs: int) -> tuple[dict[str, list[Stream]], str]:
    """Returns a stream for each run of each build with exactly-once, and of ours without. They share a backlog, which ends at the LSN."""
    bench.postgres.fresh()
    streams = {name: [Stream(bench, EXACTLY_ONCE, binary) for _ in range(runs)] for name, binary in builds.items()}
    for of_build in streams.values():
        for stream in of_build:
            stream.start_once()
    streams[AT_LEAST_ONCE] = [Stream(bench, AT_LEAST_ONCE) for _ in range(runs)]
    bench.postgres.load(rows, BACKLOG_PER_TX, bench.options.payload)
    return streams, bench.postgres.end()


def measure(stream: Stream, rows: int, end: str) -> pairs.Figures:
    figures = stream.drain(rows, end)
    if stream.guarantee == EXACTLY_ONCE:
        stream.expect_log(RECEIPTS_READ)
    return figures


def compare(bench: Any) -> pairs.Runs:
    rows = bench.options.rows
    bench.say(f"drain of {rows:,} rows, replication factor {len(bench.kafka.folders)}: warming the brokers and loading")
    headline.warm_brokers(bench, backlog=0)
    streams, end = load(bench, rows, pairs.builds(bench), 1 + bench.options.runs)
    for name in streams:
        bench.say(f"  {name}, warm-up: {pairs.describe(measure(streams[name].pop(), rows, end))}")
    return pairs.alternate(bench, list(streams), lambda name: measure(streams[name].pop(), rows, end), warm_up=False)


def compare_on_slow_link(bench: Any) -> pairs.Runs:
    """Leaves out an earlier build, which may never finish."""
    bench.say(f"drain of {SLOW_LINK_ROWS:,} rows on a slow link")
    kafka, proxy = bench.kafka, Proxy()
    behind, advertised = (int((kafka.folders[0] / name).read_text()) for name in ("kafka-sasl.port", "proxy.port"))
    kafka.brokers = f"127.0.0.1:{proxy.route(behind, 0, advertised, SLOW_LINK)}"
    proxy.start()
    streams, end = load(bench, SLOW_LINK_ROWS, {"walpost": pairs.builds(bench)["walpost"]}, bench.options.runs)
    runs = pairs.alternate(bench, list(streams), lambda name: measure(streams[name].pop(), SLOW_LINK_ROWS, end), warm_up=False)
    proxy.stop()
    kafka.brokers = kafka.direct
    return runs
