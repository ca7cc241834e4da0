"""One backlog is drained in format raw and in format avro in turn, each from a slot of its own, with a real registry."""

import json
import os
import statistics
import urllib.request
from typing import Any

import report
from drain import WARM_UP, ours
from publisher import Walpost

PER_TX = 100
SUBJECT = "bench-value"
# Of the payloads of Postgres.load.
SCHEMA = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "order", "type": "long"},
        {"name": "status", "type": {"type": "enum", "name": "Status", "symbols": ["created", "paid"]}},
        {"name": "items", "type": {"type": "array", "items": "string"}},
    ],
}

Figures = dict[str, float]


def register(registry: str) -> None:
    body = json.dumps({"schema": json.dumps(SCHEMA)}).encode()
    request = urllib.request.Request(f"{registry}/subjects/{SUBJECT}/versions", body, {"Content-Type": "application/vnd.schemaregistry.v1+json"})
    urllib.request.urlopen(request, timeout=120).close()


def run(bench: Any) -> None:
    options, postgres, kafka, registry = bench.options, bench.postgres, bench.kafka, os.environ["REGISTRY_URL"]
    rows = max(PER_TX, options.rows - options.rows % PER_TX)
    register(registry)
    # For each format, its keys of [[outbox]] and its other sections.
    formats = {"raw": ("", ""), "avro": (f'format = "avro"\nsubject = "{SUBJECT}"', f'[registry]\nurl = "{registry}"\n')}
    drains = []
    for n in range(1 + options.runs):
        for name, (outbox, more) in formats.items():
            topic = f"bench-{bench.stamp}-{name}-{n}"
            walpost = Walpost(bench.work, postgres, kafka, f"walpost_{name}_{n}", topic, bench.properties, outbox=outbox, more=more)
            walpost.init()
            drains.append((n, name, walpost, topic))
    bench.say(f"{rows:,} rows, {PER_TX} in a transaction: loading")
    postgres.load(rows, PER_TX, options.payload)
    end = postgres.end()
    runs: dict[str, list[Figures]] = {name: [] for name in formats}
    for n, name, walpost, topic in drains:
        kafka.make(topic)
        bench.quiet()
        figures = ours(bench, walpost, topic, rows, end)
        bench.told(f"  {name} {n or WARM_UP}", figures, rows)
        kafka.drop(topic)
        # The first pair is not counted.
        if n > 0:
            runs[name].append(figures)
    ratios = [raw["seconds"] / avro["seconds"] for raw, avro in zip(runs["raw"], runs["avro"], strict=True)]
    bench.result["avro"] = {"rows": rows, "runs": runs, "rate_to_raw": ratios}
    postgres.fresh()


def table(result: dict[str, Any]) -> None:
    rows, ratios, lines = result["avro"]["rows"], result["avro"]["rate_to_raw"], []
    for name, runs in result["avro"]["runs"].items():
        lines.append([
            name, report.number(rows / report.median(runs, "seconds"), 0), report.number(report.spread(runs, "seconds")),
            report.number(report.median(runs, "client_cpu") / rows * 1e6, 1), report.number(max(run["peak_bytes"] for run in runs) / 2**20, 0),
        ])
    report.text_table(["format", "rows/s", "spread", "µs/row", "peak MiB"], lines)
    print(f"avro ÷ raw, rows a second in each pair: {', '.join(f'{ratio:.2f}' for ratio in ratios)}; median {statistics.median(ratios):.2f}")
