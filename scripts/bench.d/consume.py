"""A topic's events are applied by a function that inserts a row for each; beside Kafka Connect's JDBC sink, which inserts the same rows."""

import json
import os
import signal
import subprocess
import time
import uuid
from contextlib import contextmanager
from functools import cache

import processes
import warming
from confluent_kafka import Producer
from resident import Resident

# As the sink needs it, which reads the columns' types from each record.
COLUMNS = [("id", "int64"), ("customer", "string"), ("cents", "int32")]
SCHEMA = {"type": "struct", "optional": False, "fields": [{"field": name, "type": kind, "optional": False} for name, kind in COLUMNS]}
TABLE = "CREATE TABLE {} (id bigint PRIMARY KEY, customer text, cents integer)"
FUNCTION = """CREATE FUNCTION on_order(e walpost.event) RETURNS void LANGUAGE sql AS $$
  INSERT INTO applied SELECT (o->>'id')::bigint, o->>'customer', (o->>'cents')::integer FROM (SELECT (e).payload->'payload') AS p (o) $$"""
POLL = 0.25
# Only the second tolerates a duplicate, as walpost does.
SINK_MODES = {"insert": {}, "upsert": {"insert.mode": "upsert", "primary.key.mode": "record_value", "primary.key.fields": "id"}}


def load(kafka, topic, rows, batch):
    """Keys as orders have them: most come twice or more."""
    producer = Producer({"bootstrap.servers": kafka.direct, "linger.ms": 50, "batch.num.messages": batch, "compression.type": "lz4",
                         "queue.buffering.max.messages": 1_000_000})
    schema = json.dumps(SCHEMA)
    for n in range(rows):
        value = f'{{"schema": {schema}, "payload": {{"id": {n}, "customer": "customer-{n % 1000}", "cents": {n % 9000 + 500}}}}}'
        headers = {"event_id": str(uuid.uuid4()), "event_type": "OrderPlaced"}
        producer.produce(topic, value, str(n % 50_000), headers=headers)
        if n % 10_000 == 0:
            producer.poll(0)
            while len(producer) > 500_000:
                producer.poll(0.1)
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
    half = 0.0, 0, processes.cpu(process.pid)
    while (count := bench.postgres.one(f"SELECT count(*) FROM {table}")) < rows:
        if count <= rows / 2:
            half = watch.seconds(), count, processes.cpu(process.pid)
        if process.poll() is not None or watch.seconds() > 1800:
            raise SystemExit(f"bench: not all events were applied, {count} of {rows}; the log is {log}")
        time.sleep(POLL)
    figures = watch.figures() | {"client_cpu": processes.cpu(process.pid), "peak_bytes": processes.peak(process.pid)}
    later = rows - half[1]
    return figures | {"warm_rows_per_second": later / (figures["seconds"] - half[0]), "warm_us_per_row": (figures["client_cpu"] - half[2]) / later * 1e6}


def ours(bench, topic, rows, name, binary=None):
    postgres, config = bench.postgres, bench.work / f"{name}.toml"
    binary = binary or os.environ["BENCH_WALPOST"]
    properties = "".join(f'"{name}" = "{value}"\n' for name, value in bench.properties.items())
    config.write_text(f"""
[postgres]
url = '{postgres.uri()}'

[[consumer]]
name = "{name}"
topic = "{topic}"
from = "earliest"
function = "public.on_order"

[kafka]
brokers = "{bench.kafka.brokers}"

[kafka.properties]
{properties}
[http]
listen = ""
""")
    done = subprocess.run([binary, "--config", config, "init"], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"bench: walpost init failed: {done.stderr}")
    postgres.sql(TABLE.format("applied"))
    postgres.sql(FUNCTION)
    watch, log = bench.stopwatch(), bench.work / f"{name}.log"
    with running([binary, "--config", config, "consume"], log) as process:
        return measured(bench, watch, process, "applied", rows, log)


@cache
def resident_sink(bench):
    resident = Resident(bench, "debezium")
    with resident.turn():
        # The group would drop a frozen member.
        patient = {f"consumer.override.{name}": 1_800_000 for name in ("session.timeout.ms", "max.poll.interval.ms")}
        for mode, settings in SINK_MODES.items():
            topic, table = f"{resident.topic}-{mode}", f"sunk_{mode}"
            bench.postgres.sql(TABLE.format(table))
            bench.kafka.make(topic)
            resident.worker.create("sink.properties", {"TOPIC": topic, "TABLE": table}, patient | settings)
            load(bench.kafka, topic, 100, bench.options.batch)
            resident.worker.wait("insert the first rows", lambda: bench.postgres.one(f"SELECT count(*) FROM {table}") == 100)
    return resident


def sink(bench, rows, mode):
    resident = resident_sink(bench)
    process = resident.worker.process
    with resident.turn():
        bench.postgres.sql(f"TRUNCATE sunk_{mode}")
        load(bench.kafka, f"{resident.topic}-{mode}", rows, bench.options.batch)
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
    load(bench.kafka, topic, bench.options.rows, bench.options.batch)
    return topic


def prepare(bench) -> None:
    bench.postgres.fresh()
    bench.postgres.set(fsync="on", autovacuum="on")
    bench.quiet()


def run(bench):
    options, results = bench.options, {"ours": [], "peer": [], "upsert": []}
    topic = fill_topic(bench)
    has_peer = options.peer == "debezium"
    for mode in SINK_MODES if has_peer else ():
        warming.warm(bench, f"JDBC sink, {mode}", lambda: sink(bench, options.rows, mode), ["warm_rows_per_second"], ["warm_us_per_row"])

    def note(who, n, figures):
        results[who].append(figures)
        bench.say(f"  {who} {n or 'warm-up'}: {options.rows / figures['seconds']:,.0f} events/s, {json.dumps(figures)}")

    for n in range(1 + options.runs):
        if has_peer:
            note("peer", n, sink(bench, options.rows, "insert"))
            note("upsert", n, sink(bench, options.rows, "upsert"))
        prepare(bench)
        note("ours", n, ours(bench, topic, options.rows, f"bench_{bench.stamp}_{n}"))
    bench.kafka.drop(topic)
    bench.result["consume"] = {who: runs[1:] for who, runs in results.items()}


def table(result):
    import report
    rows = result["options"]["rows"]
    lines = []
    for who, runs in result["consume"].items():
        if runs:
            name = {"ours": "walpost", "peer": "JDBC sink, insert", "upsert": "JDBC sink, upsert"}[who]
            lines.append([
                name, report.number(rows / report.median(runs, "seconds"), 0), report.number(report.median(runs, "warm_rows_per_second"), 0),
                report.number(report.spread(runs, "seconds")), report.number(report.median(runs, "warm_us_per_row"), 1),
                report.number(max(run["peak_bytes"] for run in runs) / 2**20, 0),
            ])
    report.text_table(["", "events/s", "second half", "spread", "its CPU in that half, µs/event", "peak MiB"], lines)
