"""Debezium beside us: Kafka Connect in one process, started anew for each run."""

import os
import signal
import subprocess
import time
from pathlib import Path

import processes
from publisher import free_port

HERE = Path(__file__).parent
# Its default is a quarter of the machine's memory, which would be measured instead.
HEAP = "-Xmx1g"
WARM = 1 / 2  # Of the backlog; the rate behind it is that of a JVM that has run for a while.
# What `debezium-tuned` adds to the two files: a poll of 2 ms instead of 500, larger batches, and an idempotent producer as ours is.
TUNED_CONNECTOR = {"poll.interval.ms": 2, "max.batch.size": 8192, "max.queue.size": 32768}
TUNED_WORKER = {
    "producer.linger.ms": 1,
    "producer.batch.size": 65536,
    "producer.enable.idempotence": "true",
    "producer.max.in.flight.requests.per.connection": 5,
}


def fill(name, work, more=None, **values):
    text = (HERE / "debezium" / name).read_text()
    for key, value in values.items():
        text = text.replace(f"@{key}@", str(value))
    # A later line wins.
    text += "".join(f"{key}={value}\n" for key, value in (more or {}).items())
    file = Path(work) / f"debezium-{name}"
    file.write_text(text)
    os.chmod(file, 0o600)
    return file


def fill_worker(bench, is_tuned: bool = False) -> Path:
    more = dict(TUNED_WORKER) if is_tuned else {}
    if bench.options.tls:
        tls = {"security.protocol": "SSL", "ssl.truststore.type": "PEM", "ssl.truststore.location": os.environ["BENCH_CERTIFICATE"]}
        more |= {client + key: value for client in ("", "admin.", "consumer.", "producer.") for key, value in tls.items()}
    return fill("worker.properties", bench.work, more, BROKERS=bench.kafka.brokers, PORT=free_port(), WORK=bench.work)


def start(bench, slot, topic, peer):
    p, work = bench.postgres.parts, bench.work
    (work / "debezium.offsets").unlink(missing_ok=True)
    is_tuned = peer == "debezium-tuned"
    worker = fill_worker(bench, is_tuned)
    connector = fill("connector.properties", work, TUNED_CONNECTOR if is_tuned else None, HOST=p["host"], PORT=p["port"], USER=p["user"],
                     PASSWORD=p["password"], DATABASE=p["dbname"], SLOT=slot, TOPIC=topic)
    with open(work / "debezium.log", "wb") as out:
        return subprocess.Popen(
            ["java", HEAP, "-cp", f"{os.environ['BENCH_DEBEZIUM']}/*", f"-Dlog4j2.configurationFile={os.environ['BENCH_ROOT']}/scripts/kafka/log4j2.properties",
             "org.apache.kafka.connect.cli.ConnectStandalone", worker, connector], stdout=out, stderr=out)


def stop(process):
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def drain(bench, slot, rows):
    """From the start of the process until the topic holds all records."""
    topic, log = bench.new_topic(), bench.work / "debezium.log"
    bench.kafka.make(topic)
    watch, sender = bench.stopwatch(), processes.Watched(bench.postgres, slot)
    process = start(bench, slot, topic, bench.options.peer)
    first, warm = None, (0.0, 0, 0.0)
    try:
        while (count := bench.kafka.count(topic)) < rows:
            if count and first is None:
                first = watch.seconds()
            if count <= rows * WARM:
                warm = watch.seconds(), count, processes.cpu(process.pid)
            if process.poll() is not None or watch.seconds() > 900:
                raise SystemExit(f"bench: Debezium did not get there; its log is {log}")
            time.sleep(0.05)
        figures = watch.figures() | {"first_record": first or watch.seconds(), "client_cpu": processes.cpu(process.pid), "walsender_cpu": sender.end(),
                                     "peak_bytes": processes.peak(process.pid)}
        figures["warm_rows_per_second"] = (count - warm[1]) / (figures["seconds"] - warm[0])
        figures["warm_us_per_row"] = (figures["client_cpu"] - warm[2]) / (count - warm[1]) * 1e6
        return figures
    finally:
        stop(process)
        bench.kafka.drop(topic)
