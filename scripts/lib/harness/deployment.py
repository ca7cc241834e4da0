"""Publishers and consumers between an application's database and a consumer's, for the load of load.py."""

import secrets
import subprocess
from collections.abc import Callable, Collection
from contextlib import ExitStack

from .checks import LIMIT, expect, wait_until
from .database import Database, new_database
from .load import RATE, Load
from .processes import WORK, Walpost
from .topics import new_topics


class Service(Walpost):
    """A process `walpost run` or `walpost consume` that can be stopped and started again."""

    process: subprocess.Popen[bytes]

    def __init__(self, verb: str, number: int, cleanup: ExitStack) -> None:
        self.verb, self.name, self.cleanup = verb, f"{verb}-{number}", cleanup
        super().__init__(WORK, self.name)

    def start(self) -> None:
        self.process = self.cleanup.enter_context(self.started(self.verb))
        wait_until(f"{self.name} serves its metrics", self.answers)

    def answers(self) -> bool:
        self.expect_alive()
        try:
            return self.metric("process_open_fds") > 0
        except ConnectionError:
            return False

    def expect_alive(self) -> None:
        expect(self.process.poll() is None, f"{self.name} exited with {self.process.returncode}; see {self.log}")

    def stop(self) -> None:
        self.expect_alive()
        self.process.terminate()
        expect(self.process.wait(LIMIT) == 0, f"{self.name} exited with {self.process.returncode} at SIGTERM; see {self.log}")

    def has_role(self, role: str) -> bool:
        return self.metric("walpost_role", f'"{role}"') == 1


class Deployment:
    """Starts a publisher, a standby and consumers. The settings continue [[outbox]] and [[consumer]]."""

    # Further lines of the publishers' [postgres].
    postgres_settings = ""

    def __init__(self, cleanup: ExitStack, binary: str, consumers: int, outbox_settings: str, consumer_settings: str, *,
                 is_exactly_once: bool = False) -> None:
        self.is_exactly_once = is_exactly_once
        if is_exactly_once:
            outbox_settings += '\n[delivery]\nguarantee = "exactly-once"'
        self.name = name = f"load_{secrets.token_hex(4)}"
        self.source = self.open_source(cleanup)
        self.target = cleanup.enter_context(new_database(f"{name}_target"))
        self.topic = cleanup.enter_context(new_topics([name], partitions=4))
        self.publishers = [Service("run", number, cleanup) for number in (1, 2)]
        self.consumers = [Service("consume", number + 1, cleanup) for number in range(consumers)]
        self.services = self.publishers + self.consumers
        for service in self.publishers:
            service.configure(self.publisher_url(), f'slot = "{name}"\n{self.postgres_settings}\n'
                                                    f'[[outbox]]\ntable = "public.outbox"\ntopic = "{name}"\n{outbox_settings}')
        handler = self.open_handler(cleanup)
        for service in self.consumers:
            service.configure(self.target.url, f'[[consumer]]\nname = "{name}"\ntopic = "{name}"\nfrom = "earliest"\n{handler}\n{consumer_settings}')
        for service in self.services:
            service.binary = binary
        self.install()
        self.consumers[0].command("init")
        self.load = Load(self.source, self.target)
        for service in self.services:
            service.start()

    def open_source(self, cleanup: ExitStack) -> Database:
        return cleanup.enter_context(new_database(f"{self.name}_source"))

    def open_handler(self, cleanup: ExitStack) -> str:
        """Returns the lines of [[consumer]] that name the handler."""
        return 'function = "public.apply"'

    def publisher_url(self) -> str:
        return self.source.url

    def install(self) -> None:
        self.publishers[0].command("init", "--create-table")

    def wait(self, what: str, probe: Callable[[], object]) -> None:
        def holds() -> object:
            for service in self.services:
                service.expect_alive()
            return probe()

        wait_until(what, holds)

    def roles(self) -> tuple[Service, Service]:
        """Returns the active publisher and the standby."""
        first, second = self.publishers
        self.wait("one publisher is active", lambda: first.has_role("publisher") != second.has_role("publisher"))
        return (first, second) if first.has_role("publisher") else (second, first)

    def expect_flow(self, but: Collection[str] = ()) -> None:
        """Waits until more events are committed, and then until they are applied, except those of some keys."""
        least = sum(self.load.versions().values()) + 2 * RATE
        self.wait("more events are committed", lambda: sum(self.load.versions().values()) >= least)
        versions = self.load.versions()
        self.wait("the committed events are applied", lambda: self.load.is_applied(versions, but))

    def dead_letters(self) -> list[tuple[object, ...]]:
        """Returns the first open ones of the publisher and of the consumer."""
        query = "SELECT id, key, status, error_code FROM walpost.{} WHERE status <> 'resolved' ORDER BY id LIMIT 3"
        return self.source.sql(query.format("dead_letter")) + self.target.sql(query.format("consumer_dead_letter"))

    def wait_for_consumer(self) -> int:
        """Waits until it has all that the stopped publishers have sent. Returns the number of records."""
        if self.is_exactly_once:
            # Markers and aborted records take offsets, so the topic's end is no count.
            versions = self.load.versions()
            wait_until("the committed events are applied", lambda: self.load.is_applied(versions))
            return len(self.topic.read())
        # Up to the topic's end, because its last records may be repeats that must have no effect.
        records = sum(self.topic.ends().values())
        wait_until("the consumer is at the topic's end", lambda: self.target.sql("SELECT sum(next_offset) FROM walpost.consumer_position") == [(records,)])
        return records

    def finish(self) -> int:
        """After the load, stops all processes and judges. Returns the number of events."""
        self.publishers[0].command("drain", "--timeout", f"{LIMIT - 10}s")
        for service in reversed(self.roles()):
            service.stop()
        records = self.wait_for_consumer()
        for service in self.consumers:
            service.stop()
        expect(not self.dead_letters(), f"dead letters are open: {self.dead_letters()}")
        events = self.load.judge()
        expect(records == events or not self.is_exactly_once, f"a read_committed reader sees {records} records of {events} events")
        print(f"ok      {events} events in {records} records were applied once, and in order for each key", flush=True)
        return events
