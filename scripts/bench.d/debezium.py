"""Debezium beside us in a drain: a new connector for each run, in a worker that goes on running."""

import time

import connect
import processes

WARM = 1 / 2  # Of the backlog; the rate behind it is free of the connector's start.


def drain(bench, slot, rows):
    """From the creation of the connector until the topic holds all records."""
    topic, worker = bench.new_topic(), connect.worker(bench, bench.options.peer)
    bench.kafka.make(topic)
    watch, sender, before = bench.stopwatch(), processes.Watched(bench.postgres, slot), processes.cpu(worker.process.pid)
    first, warm = None, (0.0, 0, before)
    with worker.publishing(slot, topic) as pid:
        while (count := bench.kafka.count(topic)) < rows:
            if count and first is None:
                first = watch.seconds()
            if count <= rows * WARM:
                warm = watch.seconds(), count, processes.cpu(pid)
            if worker.process.poll() is not None or watch.seconds() > 900:
                raise SystemExit(f"bench: Debezium did not get there; its log is {worker.log}")
            time.sleep(0.05)
        cpu = processes.cpu(pid)
        figures = watch.figures() | {"first_record": first or watch.seconds(), "client_cpu": cpu - before, "walsender_cpu": sender.end(),
                                     "peak_bytes": processes.peak(pid)}
    figures["warm_rows_per_second"] = (count - warm[1]) / (figures["seconds"] - warm[0])
    figures["warm_us_per_row"] = (cpu - warm[2]) / (count - warm[1]) * 1e6
    bench.kafka.drop(topic)
    return figures
