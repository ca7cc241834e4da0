"""A backlog is drained into a quorum queue, in turn with RabbitMQ's own PerfTest, which sends as many messages."""

import base64
import json
import os
import re
import subprocess
import threading
import time
import urllib.request
from contextlib import closing
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import processes
import report
import warming
from connect import HEAP
from drain import WARM_UP, timed
from proxy import Proxy
from publisher import Walpost

EXCHANGE = "outbox"
PER_TX = 100
# The most unconfirmed messages: WINDOW of src/core/sink/rabbitmq/destination.rs.
WINDOW = 1000
# The management API counts a queue's messages every five seconds.
COUNTED_WITHIN = 60
# Seconds after which a run of PerfTest is given up.
RUN_WITHIN = 1800

Figures = dict[str, float]


class RabbitMq:
    """The node that scripts/services started, through its management API."""

    def __init__(self, proxy: Proxy, round_trip: float) -> None:
        direct = urlsplit(os.environ["RABBITMQ_URL"])
        login_and_host, _, port = direct.netloc.rpartition(":")
        self.url = direct._replace(netloc=f"{login_and_host}:{proxy.route(int(port), round_trip)}").geturl()
        api = urlsplit(os.environ["BENCH_RABBITMQ_API"])
        self.api = f"http://{api.hostname}:{api.port}/api"
        self.login = base64.b64encode(f"{api.username}:{api.password}".encode()).decode()

    def section(self) -> str:
        """The section of walpost's configuration."""
        return f"[rabbitmq]\nurl = '{self.url}'\nexchange = '{EXCHANGE}'\n"

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Basic {self.login}", "Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(f"{self.api}/{path}", data, headers, method=method), timeout=120) as answer:
            return json.loads(answer.read() or "null")

    def make(self, queue: str) -> None:
        self.call("PUT", f"exchanges/%2f/{EXCHANGE}", {"type": "direct", "durable": True})
        self.call("PUT", f"queues/%2f/{queue}", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
        self.call("POST", f"bindings/%2f/e/{EXCHANGE}/q/{queue}", {"routing_key": queue})

    def expect(self, queue: str, messages: int) -> None:
        """Ends the bench unless the queue has exactly so many. Deletes the queue."""
        end = time.monotonic() + COUNTED_WITHIN
        while (count := self.call("GET", f"queues/%2f/{queue}").get("messages", 0)) < messages and time.monotonic() < end:
            time.sleep(0.5)
        if count != messages:
            raise SystemExit(f"bench: {messages} messages were sent and {count} are in {queue}")
        self.call("DELETE", f"queues/%2f/{queue}")


class PerfTest:
    """One JVM for all runs, so that it stays warm."""

    def __init__(self, bench: Any, broker: RabbitMq) -> None:
        self.bench, self.broker = bench, broker
        self.process = subprocess.Popen(
            ["java", HEAP, "-cp", f"{os.environ['BENCH_PERF_TEST']}/*", Path(__file__).parent / "perf-test/Runs.java"],
            # PerfTest reads each option from the environment too, where the password is not seen.
            env={"PATH": os.environ["PATH"], "URI": broker.url}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def send(self, size: int, rows: int) -> Figures:
        """By its own clock, which leaves out the time to connect."""
        assert self.process.stdin and self.process.stdout
        queue = self.bench.new_topic()
        self.broker.make(queue)
        self.bench.quiet()
        watch, before = self.bench.stopwatch(), processes.cpu(self.process.pid)
        limit = threading.Timer(RUN_WITHIN, self.close)
        limit.start()
        try:
            print(f"--producers 1 --consumers 0 --pmessages {rows} --size {size} --confirm {WINDOW} --flag persistent --flag mandatory"
                  f" --predeclared --skip-binding-queues --exchange {EXCHANGE} --routing-key {queue} --queue {queue}", file=self.process.stdin, flush=True)
            said = "".join(takewhile(lambda line: line != "end of run\n", self.process.stdout))
        finally:
            limit.cancel()
        figures: Figures = watch.figures()
        rate = re.search(r"sending rate avg: ([\d.]+) msg/s", said)
        if not rate:
            raise SystemExit(f"bench: PerfTest failed: {said[-2000:]}")
        client = processes.cpu(self.process.pid) - before
        self.broker.expect(queue, rows)
        own = {"seconds": rows / float(rate[1]), "process_seconds": figures["seconds"], "client_cpu": client, "walsender_cpu": 0}
        return figures | own | {"messages/s": float(rate[1]), "its CPU, µs/message": client / rows * 1e6}

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


def run(bench: Any) -> None:
    options, postgres, broker = bench.options, bench.postgres, bench.rabbitmq
    rows = max(PER_TX, options.rows - options.rows % PER_TX)
    bench.result["versions"]["rabbitmq"] = broker.call("GET", "overview")["rabbitmq_version"]
    queues = [f"bench-{bench.stamp}-{n}" for n in range(1 + options.runs)]
    walposts = []
    for n, queue in enumerate(queues):
        broker.make(queue)
        walposts.append(Walpost(bench.work, postgres, None, f"walpost_{n}", queue, sink=broker.section()))
        walposts[-1].init()
    bench.say(f"{rows:,} rows, {PER_TX} in a transaction: loading")
    postgres.load(rows, PER_TX, options.payload)
    end = postgres.end()
    size = int(postgres.one("SELECT avg(octet_length(payload::text)) FROM outbox"))
    ours: list[Figures] = []
    peer: list[Figures] = []
    with closing(PerfTest(bench, broker)) as perf_test:
        warming.warm(bench, "PerfTest", lambda: perf_test.send(size, rows), ["messages/s"], ["its CPU, µs/message"])
        for n, (walpost, queue) in enumerate(zip(walposts, queues, strict=True)):
            peer.append(perf_test.send(size, rows))
            bench.told(f"  PerfTest {n or WARM_UP}", peer[-1], rows)
            bench.quiet()
            ours.append(timed(bench, walpost, rows, end))
            bench.told(f"  walpost {n or WARM_UP}", ours[-1], rows)
            broker.expect(queue, rows)
    bench.result["rabbitmq"] = {
        "rows": rows, "body_bytes": size, "window": WINDOW, "ours": ours[1:], "peer": peer[1:],
        "rate_to_peer": report.median(peer[1:], "seconds") / report.median(ours[1:], "seconds"),
    }
    postgres.fresh()


def table(result: dict[str, Any]) -> None:
    found, lines = result["rabbitmq"], []
    for who, runs in (("PerfTest", found["peer"]), ("walpost", found["ours"])):
        seconds, peak = report.median(runs, "seconds"), max(run.get("peak_bytes", 0) for run in runs)
        figures = (seconds, report.spread(runs, "seconds"), report.median(runs, "client_cpu"), report.median(runs, "broker_cpu"))
        lines.append([who, report.number(found["rows"] / seconds, 0), *map(report.number, figures), report.number(peak / 2**20 or None, 0)])
    report.text_table(["", "messages/s", "seconds", "spread", "its CPU s", "broker s", "peak MiB"], lines)
    print(f"bodies of {found['body_bytes']} bytes, {found['window']} unconfirmed: walpost has {found['rate_to_peer']:.2f} of PerfTest's rate")
