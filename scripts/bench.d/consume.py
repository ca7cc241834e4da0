"""A topic's events become rows: by a function, by handler table, and by Kafka Connect's JDBC sink. Each event has a new key."""

import json
import os
import random
import signal
import subprocess
import time
import uuid
from contextlib import contextmanager
from functools import cache

import connect
import processes
import warming
from confluent_kafka import Producer
from resident import Resident

# For each value of --row: the columns, with their types in Kafka Connect.
NARROW = {"id": "int64", "customer": "string", "cents": "int32"}
ROWS = {
    "narrow": NARROW,
    "wide": NARROW | {f"field_{n}": ("string", "int32", "int64")[n % 3] for n in range(37)},
    "large": NARROW | {"document": "string"},
}
SQL_TYPES = {"int64": "bigint", "int32": "integer", "string": "text"}
DOCUMENT_BYTES = 100_000
POLL = 0.25
# A plain insert fails on a duplicate.
UPSERT = {"insert.mode": "upsert", "primary.key.mode": "record_value", "primary.key.fields": "id"}
# The group would drop a frozen member.
PATIENT = {f"consumer.override.{name}": 1_800_000 for name in ("session.timeout.ms", "max.poll.interval.ms")}
SINK_MODES = {"insert": {}, "upsert": UPSERT, "unnest": UPSERT | {"dialect.postgres.unnest.insert.enabled": "true"}}
NAMES = {
    "function": "walpost, function", "states": "walpost, table with versions", "events": "walpost, table of events",
    "insert": "JDBC sink, insert", "upsert": "JDBC sink, upsert", "unnest": "JDBC sink, upsert with unnest",
}


def create_table(bench, name, key="id", more=()):
    columns = [f"{column} {SQL_TYPES[kind]}" for column, kind in ROWS[bench.options.row].items()]
    bench.postgres.sql(f"CREATE TABLE {name} ({', '.join([*columns, *more])}, PRIMARY KEY ({key}))")


def create_handler(bench, part):
    """Creates table `applied`, and returns the consumer's keys that fill it."""
    columns = ROWS[bench.options.row]
    if part == "function":
        create_table(bench, "applied")
        values = ", ".join(f"(o->>'{name}')::{SQL_TYPES[kind]}" for name, kind in columns.items())
        bench.postgres.sql(f"""CREATE FUNCTION on_order(e walpost.event) RETURNS void LANGUAGE sql AS $$
          INSERT INTO applied SELECT {values} FROM (SELECT (e).payload->'payload') AS p (o) $$""")
        return 'function = "public.on_order"'
    keys, sources = 'handler = "table"\ntable = "public.applied"\n', {name: f"payload->payload->{name}" for name in columns}
    if part == "states":
        create_table(bench, "applied", more=["version bigint"])
        keys, sources = keys + 'version = "aggregate_version"\n', sources | {"id": "key", "version": "version"}
    else:
        create_table(bench, "applied", key="event_id", more=["event_id uuid"])
        sources["event_id"] = "id"
    return keys + "".join(f'columns.{name} = "{source}"\n' for name, source in sources.items())


def load(bench, topic, rows):
    """The records have the headers that walpost publishes. Their values have a schema, because the sink needs one."""
    producer = Producer({"bootstrap.servers": bench.kafka.direct, "linger.ms": 50, "batch.num.messages": bench.options.batch, "compression.type": "lz4"})
    columns = ROWS[bench.options.row]
    schema = json.dumps({"type": "struct", "optional": False, "fields": [{"field": name, "type": kind, "optional": False} for name, kind in columns.items()]})
    for n in range(rows):
        row = {name: f"customer-{n % 1000}" if kind == "string" else n % 9000 + 500 for name, kind in columns.items()} | {"id": n}
        if "document" in row:
            row["document"] = random.randbytes(DOCUMENT_BYTES // 2).hex()
        headers = {"event_id": str(uuid.uuid4()), "aggregate_type": "order", "aggregate_version": "1", "event_type": "OrderPlaced",
                   "schema_version": "1", "wal_position": f"0/{0x16B3748 + 400 * n:X}:0"}
        while True:
            try:
                producer.produce(topic, f'{{"schema": {schema}, "payload": {json.dumps(row)}}}', str(n), headers=headers)
                break
            except BufferError:
                producer.poll(0.1)
        if n % 1000 == 0:
            producer.poll(0)
    producer.flush()


@contextmanager
def running(command, log):
    with open(log, "wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def measured(bench, watch, process, table, rows, log):
    """Until all rows are there. The second half alone is free of the start, and of joining the group."""
    postmaster = int(bench.postgres.one("SELECT pg_read_file('postmaster.pid')").split()[0])
    with bench.postgres.connect() as session:
        # The server's CPU leaves out the counting, so that must stay in one process.
        session.execute("SET max_parallel_workers_per_gather = 0")

        def now():
            count = session.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
            return count, watch.seconds(), processes.cpu(process.pid), processes.server_cpu(postmaster, session.info.backend_pid)

        half = last = now()
        while last[0] < rows:
            if last[0] <= rows / 2:
                half = last
            if process.poll() is not None or watch.seconds() > 1800:
                raise SystemExit(f"bench: not all events were applied, {last[0]} of {rows}; the log is {log}")
            time.sleep(POLL)
            last = now()
    events, seconds, own, server = (end - start for start, end in zip(half, last, strict=True))
    return watch.figures() | {
        "client_cpu": last[2], "peak_bytes": processes.peak(process.pid), "warm_rows_per_second": events / seconds,
        "warm_us_per_row": own / events * 1e6, "warm_server_us_per_row": server / events * 1e6, "warm_sum_us_per_row": (own + server) / events * 1e6,
    }


def configure(bench, topic, part, name, binary):
    """Prepares the database for a consumer of this name, and returns its configuration's file."""
    postgres, config = bench.postgres, bench.work / f"{name}.toml"
    properties = "".join(f'"{name}" = "{value}"\n' for name, value in bench.properties.items())
    rest = f"""
[postgres]
url = '{postgres.uri()}'

[kafka]
brokers = "{bench.kafka.brokers}"

[kafka.properties]
{properties}
[http]
listen = ""

[[consumer]]
name = "{name}"
topic = "{topic}"
from = "earliest"
"""
    # The function needs schema walpost, which `init` creates for any consumer.
    config.write_text(rest + 'function = "public.on_order"')
    done = subprocess.run([binary, "--config", config, "init"], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"bench: walpost init failed: {done.stderr}")
    config.write_text(rest + create_handler(bench, part))
    return config


def ours(bench, topic, part, name, binary=None):
    binary = binary or os.environ["BENCH_WALPOST"]
    config = configure(bench, topic, part, name, binary)
    watch, log = bench.stopwatch(), bench.work / f"{name}.log"
    with running([binary, "--config", config, "consume"], log) as process:
        return measured(bench, watch, process, "applied", bench.options.rows, log)


@cache
def resident_sink(bench):
    resident = Resident(bench, connect.SINK)
    with resident.turn():
        for mode, settings in SINK_MODES.items():
            topic, table = f"{resident.topic}-{mode}", f"sunk_{mode}"
            create_table(bench, table)
            bench.kafka.make(topic)
            resident.worker.create("sink.properties", {"TOPIC": topic, "TABLE": table}, PATIENT | settings)
            load(bench, topic, 100)
            resident.worker.wait("insert the first rows", lambda: bench.postgres.one(f"SELECT count(*) FROM {table}") == 100)
    return resident


def sink(bench, rows, mode):
    resident = resident_sink(bench)
    process = resident.worker.process
    with resident.turn():
        bench.postgres.sql(f"TRUNCATE sunk_{mode}")
        load(bench, f"{resident.topic}-{mode}", rows)
        bench.postgres.sql("CHECKPOINT")
        bench.postgres.set(fsync="on", autovacuum="on")
        bench.quiet()
        watch, before = bench.stopwatch(), processes.cpu(process.pid)
        resident.thaw()
        figures = measured(bench, watch, process, f"sunk_{mode}", rows, resident.worker.log)
    return figures | {"client_cpu": figures["client_cpu"] - before}


def fill_topic(bench) -> str:
    topic = bench.new_topic()
    bench.kafka.make(topic)
    bench.say(f"{bench.options.rows:,} events: loading")
    load(bench, topic, bench.options.rows)
    return topic


def prepare(bench) -> None:
    bench.postgres.fresh()
    bench.postgres.set(fsync="on", autovacuum="on")
    bench.quiet()


def run(bench):
    options, results = bench.options, {}
    topic = fill_topic(bench)
    modes = SINK_MODES if options.peer == "debezium" else ()
    for mode in modes:
        warming.warm(bench, NAMES[mode], lambda: sink(bench, options.rows, mode), ["warm_rows_per_second"], ["warm_us_per_row"])

    def note(who, n, figures):
        results.setdefault(who, []).append(figures)
        bench.say(f"  {NAMES[who]}, {n or 'warm-up'}: {options.rows / figures['seconds']:,.0f} events/s, {json.dumps(figures)}")

    for n in range(1 + options.runs):
        for part in options.parts:
            prepare(bench)
            note(part, n, ours(bench, topic, part, f"bench_{bench.stamp}_{part}_{n}"))
        for mode in modes:
            note(mode, n, sink(bench, options.rows, mode))
    bench.kafka.drop(topic)
    bench.result["consume"] = {who: runs[1:] for who, runs in results.items()}


def table(result):
    import report
    rows = result["options"]["rows"]
    lines = []
    for who, runs in result["consume"].items():
        costs = [report.number(report.median(runs, f"warm_{whose}us_per_row"), 1) for whose in ("", "server_", "sum_")]
        lines.append([
            NAMES[who], report.number(rows / report.median(runs, "seconds"), 0), report.number(report.median(runs, "warm_rows_per_second"), 0),
            report.number(report.spread(runs, "seconds")), *costs, report.number(max(run["peak_bytes"] for run in runs) / 2**20, 0),
        ])
    report.text_table(["", "events/s", "second half", "spread", "its CPU in that half, µs/event", "the server's", "sum", "peak MiB"], lines)
