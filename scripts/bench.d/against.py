"""`--against`: a case in pairs with an earlier build. Each run has a new database, as the builds' schemas may differ."""

from collections.abc import Callable
from functools import partial
from typing import Any

import audit
import backfill
import consume
import drain
import pairs
import rabbitmq
from pairs import Figures
from publisher import Walpost

PARTS = {"its": "client_cpu", "walsender's": "walsender_cpu", "broker's": "broker_cpu", "proxy's": "proxy_cpu"}


def labelled(figures: Figures, rows: int) -> Figures:
    rates = {"rows/s": rows / figures["seconds"], "rows/s, second half": figures["warm_rows_per_second"]}
    costs = {f"{whose} CPU, µs/row": figures[part] / rows * 1e6 for whose, part in PARTS.items() if part in figures}
    return rates | {"seconds": figures["seconds"]} | costs | {"peak MiB": figures["peak_bytes"] / 2**20}


def load(bench: Any, walpost: Walpost, per_tx: int) -> int:
    """Creates the slot and its backlog, and returns the number of rows."""
    rows: int = max(per_tx, bench.options.rows - bench.options.rows % per_tx)
    bench.postgres.fresh()
    walpost.init()
    bench.postgres.load(rows, per_tx, bench.options.payload)
    bench.quiet()
    return rows


def drain_to_kafka(bench: Any, per_tx: int, binary: str) -> Figures:
    topic = bench.new_topic()
    walpost = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topic, bench.properties, binary=binary)
    bench.kafka.make(topic)
    rows = load(bench, walpost, per_tx)
    figures = drain.ours(bench, walpost, topic, rows, bench.postgres.end())
    bench.kafka.drop(topic)
    return labelled(figures, rows)


def drain_to_rabbitmq(bench: Any, binary: str) -> Figures:
    queue, broker = bench.new_topic(), bench.rabbitmq
    walpost = Walpost(bench.work, bench.postgres, None, "walpost", queue, sink=broker.section(), binary=binary)
    broker.make(queue)
    rows = load(bench, walpost, rabbitmq.PER_TX)
    figures = drain.timed(bench, walpost, rows, bench.postgres.end())
    broker.expect(queue, rows)
    return labelled(figures, rows)


def apply_topic(bench: Any, topic: str, part: str, binary: str) -> Figures:
    consume.prepare(bench)
    group = bench.new_topic().replace("-", "_")
    figures = consume.ours(bench, topic, part, group, binary)
    return labelled(figures, bench.options.rows) | {"server's CPU, second half, µs/row": figures["warm_server_us_per_row"]}


def publish_table(bench: Any, binary: str) -> Figures:
    bench.postgres.fresh()
    steps, peak = backfill.measure(bench, binary)
    return {
        "recover, seconds": steps["recover"]["seconds"],
        "run, rows/s": bench.options.old / steps["run"]["seconds"],
        "slowest INSERT, ms": max(steps[name]["slowest_insert"] for name in ("recover", "run")) * 1000,
        "peak MiB": peak / 2**20,
    }


def measures(bench: Any) -> dict[str, Callable[[str], Figures]]:
    """For each table's title, the function that measures a binary once."""
    options = bench.options
    if options.what == "drain":
        return {f"{size} in a transaction": partial(drain_to_kafka, bench, options.rows if size == "all" else int(size)) for size in options.per_tx}
    if options.what == "audit":
        return {"audit": audit.of_both_builds(bench)}
    if options.what == "consume":
        topic = consume.fill_topic(bench)
        return {consume.NAMES[part]: partial(apply_topic, bench, topic, part) for part in options.parts}
    return {options.what: partial({"rabbitmq": drain_to_rabbitmq, "backfill": publish_table}[options.what], bench)}


def run(bench: Any) -> None:
    builds, results = pairs.builds(bench), bench.result.setdefault("pairs", {})
    for title, measure in measures(bench).items():
        bench.say(title)
        results[title] = pairs.alternate(bench, list(builds), lambda name: measure(builds[name]), warm_up=not results)  # noqa: B023 It is called at once.
