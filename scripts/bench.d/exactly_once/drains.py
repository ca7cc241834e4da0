"""One backlog, drained in turn exactly once and at least once by the same binary."""

from typing import Any

import headline
import pairs
from arguments import BACKLOG_PER_TX
from confluent_kafka.cimpl import NewTopic

from .mode import AT_LEAST_ONCE, EXACTLY_ONCE, RECEIPTS_READ, Stream

# By the heading of their column.
GUARANTEES = {"walpost": EXACTLY_ONCE, "at-least-once": AT_LEAST_ONCE}
TRANSACTION_LOG = "__transaction_state"
# As transaction.state.log.num.partitions in scripts/kafka/server.properties.
TRANSACTION_LOG_PARTITIONS = 4


def replicate_transaction_log(kafka: Any) -> None:
    """Recreates the log with three replicas. The brokers' settings give it one, which would make commits too cheap."""
    if TRANSACTION_LOG in kafka.admin.list_topics(timeout=30).topics:
        kafka.drop(TRANSACTION_LOG)
    config = {"cleanup.policy": "compact", "compression.type": "uncompressed", "min.insync.replicas": "2"}
    kafka.admin.create_topics([NewTopic(TRANSACTION_LOG, TRANSACTION_LOG_PARTITIONS, 3, config=config)])[TRANSACTION_LOG].result(60)


def compare(bench: Any) -> pairs.Runs:
    options = bench.options
    bench.say(f"drain of {options.rows:,} rows, replication factor {len(bench.kafka.folders)}: warming the brokers and loading")
    headline.warm_brokers(bench, backlog=0)
    bench.postgres.fresh()
    streams = {name: [Stream(bench, guarantee) for _ in range(1 + options.runs)] for name, guarantee in GUARANTEES.items()}
    for stream in streams["walpost"]:
        stream.start_once()
    bench.postgres.load(options.rows, BACKLOG_PER_TX, options.payload)
    end = bench.postgres.end()

    def measure(name: str) -> pairs.Figures:
        stream = streams[name].pop()
        figures = stream.drain(options.rows, end)
        if stream.guarantee == EXACTLY_ONCE:
            stream.expect_log(RECEIPTS_READ)
        return figures

    for name in streams:
        bench.say(f"  {name}, warm-up: {pairs.describe(measure(name))}")
    return pairs.alternate(bench, list(streams), measure, warm_up=False)
