"""The measurements of scripts/bench, which starts the servers and says in its environment where they are."""

import itertools
import os
import sys
import time
from pathlib import Path

import against
import arguments
import audit
import avro
import backfill
import catch_up
import cleanup
import consume
import dead_letters
import drain
import exactly_once
import growth
import headline
import held_key
import latency
import marking
import memory
import pairs
import rabbitmq
import report
import resources
import scale
import service
import settings
import steady
import sync_standby
import unrelated
import whole_way
import width
from processes import Stopwatch, busy, having
from proxy import Proxy
from servers import Kafka, Postgres


class Bench:
    def __init__(self, options):
        self.options, self.work = options, Path(os.environ["BENCH_WORK"])
        self.stamp, self.topics = time.strftime("%H%M%S"), itertools.count()
        self.proxy = Proxy()
        self.postgres = Postgres(self.proxy, options.postgres_round_trip, tls=options.tls)
        if options.what == "whole-way":
            self.read_model = Postgres(self.proxy, options.postgres_round_trip, "read_model", options.tls)
        self.properties = dict(p.split("=", 1) for p in options.property)
        if options.what == "rabbitmq":
            self.kafka, self.rabbitmq = None, rabbitmq.RabbitMq(self.proxy, options.round_trip)
        else:
            self.kafka = Kafka(self.proxy, options)
            self.properties = self.kafka.security | self.properties
        self.proxy.start()
        self.postgres.fresh()
        self.result = {"what": options.what} | report.about(self)

    def broker(self):
        return having(os.environ["BENCH_BROKER"])

    def stopwatch(self) -> Stopwatch:
        brokers = [having(f"{folder}/kafka/server.properties") for folder in self.kafka.folders] if self.kafka else [self.broker()]
        return Stopwatch({"broker": brokers} | ({"proxy": [self.proxy.process.pid]} if self.proxy.process else {}))

    def new_topic(self) -> str:
        return f"bench-{self.stamp}-{self.options.what}-{next(self.topics)}"

    def say(self, text):
        print(text, file=sys.stderr, flush=True)

    def told(self, who, run, rows):
        others = run["busy"] - run["client_cpu"] - run["walsender_cpu"] - run["broker_cpu"] - run.get("proxy_cpu", 0)
        proxy = f" proxy {run['proxy_cpu']:.2f} s," if "proxy_cpu" in run else ""
        self.say(
            f"{who}: {run['seconds']:.2f} s, {rows / run['seconds']:,.0f} rows/s, CPU {run['client_cpu']:.2f} s, walsender {run['walsender_cpu']:.2f} s,"
            f" broker {run['broker_cpu']:.2f} s,{proxy} anything else {others:.2f} s"
        )

    def quiet(self):
        """Waits for a machine that does nothing else, for a while: what others take is in each run's figures."""
        end = time.monotonic() + self.options.idle_wait
        while time.monotonic() < end:
            before = busy()
            time.sleep(0.5)
            if busy() - before < 0.1:
                return


def main():
    options = arguments.parse()
    if options.what == "headline":
        headline.configure(options)
    bench = Bench(options)
    run, table = {
        "audit": (audit.run, audit.table),
        "avro": (avro.run, avro.table),
        "backfill": (backfill.run, backfill.table),
        "catch-up": (catch_up.run, pairs.table),
        "cleanup": (cleanup.run, cleanup.table),
        "consume": (consume.run, consume.table),
        "dead-letters": (dead_letters.run, pairs.table),
        "drain": (drain.run, report.drains),
        "exactly-once": (exactly_once.run, exactly_once.table),
        "growth": (growth.run, growth.table),
        "headline": (headline.run, headline.table),
        "held-key": (held_key.run, held_key.table),
        "latency": (latency.run, pairs.table),
        "marking": (marking.run, marking.table),
        "memory": (memory.run, memory.table),
        "rabbitmq": (rabbitmq.run, rabbitmq.table),
        "resources": (resources.run, resources.table),
        "scale": (scale.run, scale.table),
        "service": (service.run, pairs.table),
        "settings": (settings.run, settings.table),
        "steady": (steady.run, steady.table),
        "sync-standby": (sync_standby.run, sync_standby.table),
        "unrelated": (unrelated.run, unrelated.table),
        "whole-way": (whole_way.run, pairs.table),
        "width": (width.run, width.table),
    }[bench.options.what]
    if bench.options.against and table not in (pairs.table, exactly_once.table, memory.table, sync_standby.table):
        run, table = against.run, pairs.table
    run(bench)
    table(bench.result)
    if bench.options.json:
        report.save(bench.result, bench.options.json)
    if bench.options.plot:
        (steady if bench.options.what == "steady" else report).plot(bench.result, bench.options.plot)


main()
