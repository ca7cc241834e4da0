"""The work beside the stream with many topics, partitions or schemas, and with ten times as many, beside a plain client.

The servers are distant, so the time shows what is asked one after another. The proxy's count of round trips does not depend
on the machine's load.
"""

import json
import subprocess
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

import report
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec  # type: ignore[attr-defined]  # The package exports these two without saying so.
from proxy import HOST, Proxy
from publisher import Walpost
from rabbitmq import RabbitMq

# Seconds after which a command or a plain client is given up.
WITHIN = 600
# The requests that a publisher sends to the registry at a time: MAX_RUNNING of src/core/record/schemas/cache.rs.
LOOKUPS = 8
INSERT = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT topic, topic, 'Created', '{}' FROM unnest(%s::text[]) topic"""

Work = Callable[[], object]
# The name of a case, what walpost does, and what a plain client does for the same result, if one is at hand.
Case = tuple[str, Work, Work | None]


class Registry(BaseHTTPRequestHandler):
    """Has every subject, each with a record without fields. A real registry would add only its own time."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        schema = json.dumps({"type": "record", "name": "Event", "fields": []})
        body = json.dumps(["AVRO"] if self.path == "/schemas/types" else {"id": 1, "version": 1, "schema": schema}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object, **__: object) -> None:
        """Keeps requests out of the benchmark's output."""


class Width:
    """Each part is a method that prepares its cases, and yields them in the order in which they must run."""

    def __init__(self, bench: Any) -> None:
        self.bench, self.proxy = bench, Proxy()
        registry = ThreadingHTTPServer((HOST, 0), Registry, bind_and_activate=False)
        registry.request_queue_size = 128
        registry.server_bind()
        registry.server_activate()
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        self.registry = f"http://{HOST}:{self.proxy.route(registry.server_port, bench.options.round_trip)}"
        self.broker = RabbitMq(self.proxy, bench.options.round_trip)
        self.proxy.start()
        self.client = {"bootstrap.servers": bench.kafka.brokers} | bench.properties

    def round_trips(self) -> int:
        """Returns the number so far, to all servers but PostgreSQL."""
        kafka = sum(self.bench.proxy.round_trips(int(address.split(":")[1])) for address in self.bench.kafka.brokers.split(","))
        return int(kafka) + sum(self.proxy.round_trips(urlsplit(url).port or 0) for url in (self.registry, self.broker.url))

    def cost(self, work: Work) -> dict[str, float]:
        round_trips, began = self.round_trips(), time.monotonic()
        work()
        return {"seconds": time.monotonic() - began, "round_trips": self.round_trips() - round_trips}

    def make_topics(self, count: int, partitions: int = 1) -> list[str]:
        kafka = self.bench.kafka
        topics = [self.bench.new_topic() for _ in range(count)]
        for made in kafka.admin.create_topics([NewTopic(topic, partitions, len(kafka.folders)) for topic in topics]).values():
            made.result(WITHIN)
        # An acknowledged record shows that a partition has its leader.
        self.produce(topics, partitions, {"bootstrap.servers": kafka.direct})
        return topics

    def publisher(self, topics: list[str], **settings: str) -> Walpost:
        """Returns a stopped publisher for which one event of each topic waits."""
        bench = self.bench
        bench.postgres.fresh()
        walpost = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", "{aggregate_type}", bench.properties, **settings)
        walpost.init()
        bench.postgres.sql(INSERT, topics)
        return walpost

    def produce(self, topics: list[str], partitions: int, settings: dict[str, Any]) -> None:
        producer = Producer(settings | {"enable.idempotence": True})
        for topic in topics:
            for partition in range(partitions):
                producer.produce(topic, b"{}", b"plain", partition=partition, headers={"event_id": str(uuid.uuid4())})
        if producer.flush(WITHIN):
            raise SystemExit(f"bench: Kafka has not acknowledged all records after {WITHIN} s")

    def read(self, topics: list[str]) -> None:
        with closing(Consumer(self.client | {"group.id": "width", "enable.auto.commit": False, "enable.partition.eof": True})) as reader:
            reader.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in topics])
            unread = set(topics)
            while unread:
                if (record := reader.poll(WITHIN)) is None:
                    raise SystemExit(f"bench: Kafka has sent nothing for {WITHIN} s")
                if record.error():
                    unread.discard(record.topic() or "")

    def offsets(self, topics: list[str], partitions: int = 1) -> None:
        admin = AdminClient(self.client)
        for end in (OffsetSpec.earliest(), OffsetSpec.latest()):
            for answer in admin.list_offsets({TopicPartition(topic, n): end for topic in topics for n in range(partitions)}).values():
                answer.result(WITHIN)

    def fetch_schemas(self, topics: list[str]) -> list[str]:
        """Returns the topics, for the client that goes on with them."""
        with ThreadPoolExecutor(LOOKUPS) as pool:
            list(pool.map(lambda topic: urllib.request.urlopen(f"{self.registry}/subjects/{topic}-value/versions/latest").close(), topics))
        return topics

    def topics(self, size: int) -> Iterator[Case]:
        topics = self.make_topics(size)
        walpost = self.publisher(topics)
        yield "first events", lambda: publish(walpost, size), lambda: self.produce(topics, 1, self.client)
        walpost.stop()
        yield "check", command(walpost, "check"), lambda: self.offsets(topics)
        yield "audit", command(walpost, "audit"), lambda: self.read(topics)
        # Without its row, the event may be in any topic.
        event = self.bench.postgres.one("DELETE FROM outbox WHERE aggregate_type = %s RETURNING event_id::text", max(topics))
        self.bench.postgres.sql(INSERT, [max(topics)])
        yield "find", command(walpost, "find", event, "--timeout", f"{WITHIN}s"), lambda: self.read(topics)

    def partitions(self, size: int) -> Iterator[Case]:
        bench, topics = self.bench, self.make_topics(1, size)
        bench.postgres.fresh()
        walpost = Walpost(bench.work, bench.postgres, bench.kafka, "walpost", topics[0], bench.properties,
                          source='[[consumer]]\nname = "width"\nfrom = "earliest"\nfunction = "public.on_event"')
        walpost.init(())
        bench.postgres.sql("CREATE FUNCTION on_event(e walpost.event) RETURNS void LANGUAGE sql AS 'SELECT'")
        walpost.start("consume")
        walpost.wait(lambda: bench.postgres.one("SELECT count(*) FROM walpost.consumer_position WHERE next_offset > 0") == size, every=0.2)
        walpost.stop()
        yield "a consumer's status", command(walpost, "status"), lambda: self.offsets(topics, size)

    def schemas(self, size: int) -> Iterator[Case]:
        topics = self.make_topics(size)
        walpost = self.publisher(topics, outbox='format = "avro"', more=f'[registry]\nurl = "{self.registry}"\n')
        yield "first events", lambda: publish(walpost, size), lambda: self.produce(self.fetch_schemas(topics), 1, self.client)
        walpost.stop()
        yield "check", command(walpost, "check"), lambda: self.offsets(self.fetch_schemas(topics))

    def rabbitmq(self, size: int) -> Iterator[Case]:
        topics = [self.bench.new_topic() for _ in range(size)]
        for topic in topics:
            self.broker.make(topic)
        walpost = self.publisher(topics, sink=self.broker.section())
        yield "first events", lambda: publish(walpost, size), None
        walpost.stop()
        yield "check", command(walpost, "check"), None


def publish(walpost: Walpost, events: int) -> None:
    walpost.start()
    walpost.wait(lambda: walpost.published() >= events, every=0.1)


def command(walpost: Walpost, *arguments: str) -> Work:
    def work() -> None:
        done = subprocess.run([walpost.binary, "--config", walpost.config, *arguments], capture_output=True, text=True, timeout=WITHIN, check=False)
        if done.returncode:
            raise SystemExit(f"bench: walpost {arguments[0]} ended with {done.returncode}: {done.stdout[-2000:]}{done.stderr[-2000:]}")

    return work


def run(bench: Any) -> None:
    width, bench.result["width"] = Width(bench), []
    for part in bench.options.parts:
        for size in (bench.options.size, 10 * bench.options.size):
            for name, ours, plain in getattr(width, part)(size):
                case = {"case": f"{part}: {name}", "size": size, "ours": width.cost(ours), "plain": width.cost(plain) if plain else {}}
                bench.say(f"  {case['case']}, {size}: {case['ours']['seconds']:.2f} s, {case['ours']['round_trips']} round trips")
                bench.result["width"].append(case)


def table(result: dict[str, Any]) -> None:
    lines = []
    for case in sorted(result["width"], key=lambda case: case["case"]):
        ours, plain = case["ours"], case["plain"]
        figures = (report.number(one.get(name), digits) for one in (ours, plain) for name, digits in (("seconds", 2), ("round_trips", 0)))
        lines.append([case["case"], case["size"], *figures, report.number(ours["seconds"] / plain["seconds"] if plain else None, 1)])
    report.text_table(["", "size", "seconds", "round trips", "plain client's seconds", "round trips", "time ÷ plain client's"], lines)
