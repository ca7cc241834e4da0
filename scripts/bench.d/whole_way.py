"""From the application's commit to the committed row of a read model, at fixed rates: walpost's publisher and consumer, in turn
with Debezium and its JDBC sink. The read model is another database of the same server, and each event has a new key.

Both times are the server's commit timestamps. So they include the first commit's write to the disk, and not the second's.
"""

import json
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import connect
import consume
import latency
import pairs
import processes
import publishing
import warming
from headline import WARM_UP_RATE
from resident import Resident

SOURCE = "debezium-tuned"
# On top of its tuning for a backlog: nothing waits for a batch to fill. The sink already writes each poll at once.
FOR_LATENCY = {"poll.interval.ms": 1, "producer.override.linger.ms": 0}
# The sink needs a schema in each value. walpost gets the same values.
SCHEMA = {"type": "struct", "optional": False, "fields": [{"field": name, "type": kind, "optional": False} for name, kind in consume.NARROW.items()]}
LOAD = """DO $$ DECLARE start timestamptz := clock_timestamp(); wait float; BEGIN FOR n IN {first}..{last} LOOP
  wait := extract(epoch FROM start - clock_timestamp()) + (n - {first}) / {rate}.0;
  IF wait > 0 THEN PERFORM pg_sleep(wait); END IF;
  INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
  VALUES ('order', n, 1, 'OrderPlaced',
    jsonb_build_object('schema', '{schema}'::jsonb, 'payload', jsonb_build_object('id', n, 'customer', 'customer-' || n % 1000, 'cents', n % 9000)));
  COMMIT; END LOOP; END $$"""


@dataclass(frozen=True)
class Pipeline:
    """A publisher and a consumer during one run. `bench.postgres` has the outbox."""

    publisher: int
    consumer: int
    # The database of table `applied`.
    read_model: Any


@contextmanager
def ours(bench: Any, who: str) -> Iterator[Pipeline]:
    binary, read_model = pairs.builds(bench)[who], bench.read_model
    read_model.fresh()
    with publishing.publishing(bench, who) as running:
        group = bench.new_topic().replace("-", "_")
        outbox, bench.postgres = bench.postgres, read_model
        config = consume.configure(bench, running.topic, "states", group, binary)
        bench.postgres = outbox
        with consume.running([binary, "--config", config, "consume"], bench.work / f"{group}.log") as consumer:
            yield Pipeline(running.pid, consumer.pid, read_model)


@cache
def resident_sink(bench: Any) -> Resident:
    connect.worker(bench, SOURCE).source_settings |= FOR_LATENCY
    topic = publishing.debezium(bench, SOURCE).topic
    # The source's first record has no schema.
    for deletion in bench.kafka.admin.delete_records(bench.kafka.ends(topic)).values():
        deletion.result(30)
    sink = Resident(bench, connect.SINK)
    with sink.turn():
        consume.create_table(bench, "applied")
        sink.worker.create("sink.properties", {"TOPIC": topic, "TABLE": "applied"}, consume.PATIENT | consume.UPSERT)
    return sink


@contextmanager
def theirs(bench: Any) -> Iterator[Pipeline]:
    sink = resident_sink(bench)
    sink.postgres.sql("TRUNCATE applied")
    with publishing.publishing(bench, SOURCE) as running:
        sink.thaw()
        yield Pipeline(running.pid, sink.worker.process.pid, sink.postgres)
        sink.freeze()


def apply(session: Any, pipeline: Pipeline, keys: range, rate: int) -> None:
    """Commits an event for each key, and waits until the read model has them all."""
    session.execute(LOAD.format(first=keys.start, last=keys.stop - 1, rate=rate, schema=json.dumps(SCHEMA)))
    latency.wait_for(lambda: pipeline.read_model.one("SELECT count(*) FROM applied"), keys.stop, 0.25)


def cpu(bench: Any, pipeline: Pipeline, session: Any) -> pairs.Figures:
    """Returns the CPU seconds so far. The server's leave out `session`, which plays the application."""

    def of_sessions(condition: str, database: Any) -> float:
        pids = session.execute(f"SELECT pid FROM pg_stat_activity WHERE datname = %s AND {condition}", [database.name])
        return float(sum(processes.thread_cpu(pid) or 0 for (pid,) in pids))

    postmaster = int(session.execute("SELECT pg_read_file('postmaster.pid')").fetchone()[0].split()[0])
    return {
        "publisher": processes.cpu(pipeline.publisher),
        "consumer": processes.cpu(pipeline.consumer),
        "broker": processes.cpu(bench.broker()),
        "PostgreSQL": processes.server_cpu(postmaster, session.info.backend_pid),
        "of which the walsender": of_sessions("backend_type = 'walsender'", bench.postgres),
        "of which the consumer's sessions": of_sessions("backend_type = 'client backend'", pipeline.read_model),
    }


def commit_times(database: Any, key: str, table: str, keys: range) -> list[float]:
    read = f"SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float FROM {table} WHERE {key} >= %s ORDER BY {key}"
    return [at for (at,) in database.sql(read, keys.start)]


def measure(bench: Any, rate: int, who: str) -> pairs.Figures:
    skipped = range(rate * latency.SKIPPED_SECONDS)
    keys = range(skipped.stop, skipped.stop + rate * bench.options.seconds)
    counts_trips = bench.options.postgres_round_trip and who != "debezium"
    with theirs(bench) if who == "debezium" else ours(bench, who) as pipeline, bench.postgres.connect() as session:
        read_model = pipeline.read_model
        bench.postgres.set(fsync="on", synchronous_commit="on")
        apply(session, pipeline, skipped, rate)
        bench.quiet()
        trips = -bench.proxy.round_trips(int(read_model.parts["port"])) if counts_trips else 0
        before = cpu(bench, pipeline, session)
        apply(session, pipeline, keys, rate)
        after = cpu(bench, pipeline, session)
        trips += bench.proxy.round_trips(int(read_model.parts["port"])) if counts_trips else 0
        bench.postgres.set(fsync="off")
        committed = commit_times(bench.postgres, "aggregate_id::bigint", "outbox", keys)
        applied = commit_times(read_model, "id", "applied", keys)
        transactions = read_model.one("SELECT count(DISTINCT xmin::text) FROM applied WHERE id >= %s", keys.start)
    seconds = [end - start for start, end in zip(committed, applied, strict=True)]
    return (
        {"p50 ms": statistics.median(seconds) * 1000, "p99 ms": latency.shares(seconds)["p99"] * 1000}
        | {f"{whose}, µs/event": (after[whose] - before[whose]) / len(keys) * 1e6 for whose in after}
        | {"events/s": len(keys) / (committed[-1] - committed[0]), "events a transaction": len(keys) / transactions}
        | ({"round trips a transaction": trips / transactions} if counts_trips else {})
    )


def run(bench: Any) -> None:
    options = bench.options
    warm_up = partial(measure, bench, WARM_UP_RATE)
    # A broker that still compiles its code takes a core from all that is measured.
    warming.warm(bench, "The broker", partial(warm_up, "walpost"), costs=["broker, µs/event"])
    for peer in options.peers:
        warming.warm(bench, peer, partial(warm_up, peer), costs=["p50 ms", "publisher, µs/event", "consumer, µs/event"])
    names = [*pairs.builds(bench), *options.peers]
    runs = {rate: pairs.alternate(bench, names, partial(measure, bench, rate), warm_up=False) for rate in options.rates}
    bench.result["pairs"] = {f"{rate:,} events a second": of for rate, of in runs.items()}
