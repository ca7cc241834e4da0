"""What exactly-once delivery costs in rate, latency and memory.

scripts/bench runs this program with one broker, and again after it has added two for the part `replicated`.
A file in the work folder collects the results, and the last run prints the tables.
"""

import json
from typing import Any

import pairs
import report

from . import drains, latencies, peaks, starts


def run(bench: Any) -> None:
    parts = bench.options.parts
    # The other listener may advertise the proxy of the slow link.
    bench.kafka.brokers = bench.kafka.direct
    collected = bench.work / "exactly-once.json"
    if len(bench.kafka.folders) == 1:
        bench.result["pairs"] = {}
        if "drain" in parts:
            bench.result["pairs"]["drain, one broker"] = drains.compare(bench)
        # After the drains, which warm the broker.
        if "memory" in parts:
            bench.result["memory"] = peaks.measure_all(bench)
        if "latency" in parts:
            bench.result["pairs"]["to a read_committed reader"] = latencies.compare(bench)
        if "start" in parts:
            bench.result["pairs"][f"start after a kill, {starts.PARTITIONS} partitions"] = starts.compare(bench)
        if "slow-link" in parts:
            bench.result["pairs"][f"drain at {drains.SLOW_LINK // 1000} kB/s"] = drains.compare_on_slow_link(bench)
        report.save(bench.result, collected)
    else:
        bench.result = json.loads(collected.read_text())
        drains.replicate_transaction_log(bench.kafka)
        bench.result["pairs"]["drain, three replicas"] = drains.compare(bench)
    bench.result["is_complete"] = len(bench.kafka.folders) == bench.options.brokers


def table(result: dict[str, Any]) -> None:
    if result["is_complete"]:
        pairs.table(result)
        if "memory" in result:
            peaks.table(result["memory"])
