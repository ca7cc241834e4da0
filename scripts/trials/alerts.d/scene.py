"""A healthy installation under a light load, in which one trouble is staged."""

import secrets
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from threading import Event

import psycopg

from harness.checks import wait_until
from harness.database import Database
from harness.deployment import Service
from harness.processes import WORK
from harness.topics import new_topics
from servers import Postgres, Prometheus, http_handler

INSERT = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
SELECT %s, %s, 'Changed', jsonb_build_object('note', %s::text) FROM generate_series(1, %s)"""
# Transactions a second.
RATE = 5
HEALTHY = 'walpost_ready == 1 and on () walpost_role{role="standby"} == 1 and on () walpost_oldest_unpublished_seconds < 1'


class Scene:
    def __init__(self, name: str, rules: Path, major: int, has_consumers: bool, settings: str, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.folder = WORK / name
        self.folder.mkdir()
        self.topic = f"alerts_{secrets.token_hex(4)}"
        # What the application writes in each transaction: an event for each of these topics, and bytes of another table.
        self.written_topics = [self.topic]
        self.other_bytes = 100
        self.postgres = Postgres(self.folder / "postgres", major, cleanup)
        self.database = cleanup.enter_context(closing(Database(self.postgres.url)))
        self.database.sql("CREATE TABLE other (note text)")
        cleanup.enter_context(new_topics([self.topic]))
        self.publishers = [self.new_service("run", number) for number in (1, 2)]
        self.configure_publishers(settings)
        self.publishers[0].command("init", "--create-table")
        self.start_publishers()
        self.consumers: list[Service] = []
        if has_consumers:
            self.start_consumers()
        cleanup.enter_context(self.writing())
        jobs = {"walpost": self.publishers, "walpost-consumers": self.consumers}
        self.prometheus = Prometheus(self.folder, rules, {job: [it.port for it in services] for job, services in jobs.items()}, cleanup)
        self.wait_healthy()

    def new_service(self, verb: str, number: int) -> Service:
        service = Service(verb, number, self.cleanup)
        service.folder = self.folder
        service.file = self.folder / service.file.name
        service.log = self.folder / service.log.name
        return service

    def configure_publishers(self, settings: str) -> None:
        for service in self.publishers:
            service.configure(self.postgres.url, f'[[outbox]]\ntable = "public.outbox"\ntopic = "{{aggregate_type}}"\n{settings}')

    def start_publishers(self) -> None:
        for service in self.publishers:
            service.start()

    def stop_publishers(self) -> None:
        for service in self.standby_first():
            service.stop()

    def standby_first(self) -> list[Service]:
        return sorted(self.publishers, key=lambda service: service.has_role("publisher"))

    def start_consumers(self) -> None:
        self.inbox = Postgres(self.folder / "inbox", self.postgres.major, self.cleanup)
        self.handler = self.cleanup.enter_context(ExitStack())
        self.handler_url = self.handler.enter_context(http_handler())
        self.consumers = [self.new_service("consume", number) for number in (1, 2)]
        self.configure_consumers()
        self.consumers[0].command("init")
        for service in self.consumers:
            service.start()

    def configure_consumers(self, settings: str = "") -> None:
        section = f'[[consumer]]\nname = "{self.topic}"\ntopic = "{self.topic}"\nfrom = "earliest"\nhandler = "http"\nurl = "{self.handler_url}"'
        for service in self.consumers:
            service.configure(self.inbox.url, f"{section}\n{settings}")

    def wait_healthy(self) -> None:
        self.prometheus.wait_for(HEALTHY)
        self.prometheus.wait_for("walpost_events_published_total > 0")
        wait_until("the consumers are ready", lambda: self.prometheus.count("walpost_consumer_ready == 1") == len(self.consumers))

    def insert(self, key: str | None, note: str = "", count: int = 1) -> None:
        self.database.sql(INSERT, self.topic, key, note, count)

    def set(self, setting: str, value: str) -> None:
        self.database.sql(f"ALTER SYSTEM SET {setting} = '{value}'")
        self.database.sql("SELECT pg_reload_conf()")

    def write(self, stop: Event) -> None:
        with closing(Database(self.postgres.url)) as session:
            while not stop.wait(1 / RATE):
                # The server may be down.
                with suppress(psycopg.OperationalError):
                    for topic in self.written_topics:
                        session.sql(INSERT, topic, str(time.monotonic_ns() % 23), "", 1)
                    session.sql("INSERT INTO other VALUES (%s)", secrets.token_urlsafe(self.other_bytes))

    @contextmanager
    def writing(self) -> Iterator[None]:
        stop = Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(self.write, stop)
            try:
                yield
            finally:
                stop.set()
                writer.result()
