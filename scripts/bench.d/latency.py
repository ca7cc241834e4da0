"""Single rows committed at a fixed rate: how long until they are in the broker's log, acknowledged, and at a consumer."""

import re
import statistics
import threading
import time
from collections.abc import Callable
from typing import Any

import pairs
import processes
import warming
from confluent_kafka import Consumer
from publishing import publishing

# The rows' own clock: read just before the commit, on the same machine as the consumer's.
LOAD = """DO $$ DECLARE start timestamptz := clock_timestamp(); wait float; BEGIN FOR n IN 1..{rows} LOOP
  wait := extract(epoch FROM start - clock_timestamp()) + n / {rate}.0;
  IF wait > 0 THEN PERFORM pg_sleep(wait); END IF;
  INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  VALUES ('order', (n % 1000)::text, 'OrderCreated', json_build_object('at', extract(epoch FROM clock_timestamp()), 'pad', repeat('x', {pad})));
  COMMIT; END LOOP; END $$"""
SKIPPED_SECONDS = 2  # While connections and caches warm up.
AT = re.compile(rb'"at": ([0-9.]+)')


class Reader(threading.Thread):
    """Notes for each record how old it is when it arrives, and how old it was when the broker appended it. Starts at the topic's end."""

    def __init__(self, kafka, topic, rows):
        super().__init__(daemon=True)
        self.rows, self.ages, self.appended = rows, [], []
        self.consumer = Consumer({"bootstrap.servers": kafka.direct, "group.id": "bench", "enable.auto.commit": False,
                                  "fetch.wait.max.ms": 500, "fetch.min.bytes": 1})
        self.starts = kafka.ends(topic)

    def run(self):
        self.consumer.assign(self.starts)
        while len(self.ages) < self.rows:
            # Sleeps until there is one: a reader that looks again and again takes a core from all that is measured.
            message = self.consumer.poll(1)
            at = message and message.value() and AT.search(message.value())
            if at:
                # The broker rounds its time down to a millisecond.
                self.appended.append((message.timestamp()[1] + 0.5) / 1000 - float(at[1]))
                self.ages.append(time.time() - float(at[1]))
        self.consumer.close()

    def wait_for(self, records: int) -> None:
        wait_for(lambda: len(self.ages), records, 0.05)


def wait_for(count: Callable[[], int], records: int, every: float) -> None:
    end = time.monotonic() + 120
    while (arrived := count()) < records:
        if time.monotonic() > end:
            raise SystemExit(f"bench: only {arrived} of {records} records arrived; the publisher's log is in the work folder")
        time.sleep(every)


def buckets(text):
    """Of the metric, over all labels: upper bound -> count."""
    found = {}
    for bound, count in re.findall(r'^walpost_publish_latency_seconds_bucket\{[^}]*le="([^"]+)"[^}]*\} (\S+)', text, re.M):
        found[float(bound)] = found.get(float(bound), 0) + float(count)
    return found


def quantile(counts, q):
    """As Prometheus computes it: even within a bucket."""
    total, low, below = max(counts.values()), 0.0, 0.0
    for bound, count in sorted(counts.items()):
        if count >= q * total:
            return low + (min(bound, 1e9) - low) * (q * total - below) / max(count - below, 1)
        low, below = bound, count
    return low


def shares(ages):
    cuts = statistics.quantiles(ages, n=1000, method="inclusive")
    return {"p50": cuts[499], "p99": cuts[989], "p99.9": cuts[998]}


def measure(bench: Any, who: str) -> pairs.Figures:
    options, kafka = bench.options, bench.kafka
    skipped, rows, pad = options.rate * SKIPPED_SECONDS, options.rate * options.seconds, max(1, options.payload - 60)
    with publishing(bench, who) as running:
        postgres, topic, pid, walpost = bench.postgres, running.topic, running.pid, running.walpost
        # The broker's JVM compiles its code before anything is measured.
        postgres.load(options.warm_up, 1, options.payload)
        wait_for(running.published, options.warm_up, 0.25)
        # What the commit itself costs belongs to it.
        postgres.set(fsync="on", synchronous_commit="on")
        bench.quiet()
        reader = Reader(kafka, topic, skipped + rows)
        if not options.no_consumer:
            reader.start()
        postgres.sql(LOAD.format(rows=skipped, rate=options.rate, pad=pad))
        before, cpu, watch = walpost and buckets(walpost.scrape()), processes.cpu(pid), bench.stopwatch()
        postgres.sql(LOAD.format(rows=rows, rate=options.rate, pad=pad))
        used, cpu = watch.figures(), processes.cpu(pid) - cpu
        wait_for(running.published, options.warm_up + skipped + rows, 0.25)
        if options.no_consumer:
            reader.start()
        reader.wait_for(skipped + rows)
        reader.join(30)
        times = {"log": shares(reader.appended[skipped:])}
        if walpost:
            counts = {bound: count - before.get(bound, 0) for bound, count in buckets(walpost.scrape()).items()}
            times["acknowledgement"] = {name: quantile(counts, q) for name, q in (("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999))}
        if not options.no_consumer:
            times["consumer"] = shares(reader.ages[skipped:])
        peak = processes.peak(pid)
        postgres.set(fsync="off")
    costs = {"its": cpu, "broker's": used["broker_cpu"]} | ({"proxy's": used["proxy_cpu"]} if "proxy_cpu" in used else {})
    return (
        {f"to {place}, {share}, ms": seconds * 1000 for place, of in times.items() for share, seconds in of.items()}
        | {f"{whose} CPU, µs/event": seconds / rows * 1e6 for whose, seconds in costs.items()}
        | {"events/s": rows / used["seconds"], "peak MiB": peak / 2**20}
    )


def run(bench: Any) -> None:
    for peer in bench.options.peers:
        warming.warm(bench, peer, lambda: measure(bench, peer), costs=["to log, p50, ms", "its CPU, µs/event"])
    publishers = [*pairs.builds(bench), *bench.options.peers]
    bench.result["pairs"] = {"from the commit": pairs.alternate(bench, publishers, lambda who: measure(bench, who))}
