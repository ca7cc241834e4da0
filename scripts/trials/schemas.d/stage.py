"""A stage: a database, topics, subjects and walpost processes that exist for the length of one proof."""

import os
import secrets
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient

from harness.checks import expect, wait_until
from harness.database import new_database
from harness.processes import WORK, Walpost
from harness.topics import Record, new_topics


def schema_id(data: bytes | None) -> int:
    return int.from_bytes((data or b"")[1:5])


class Topic:
    def __init__(self, name: str, cleanup: ExitStack) -> None:
        self.name, self.reader = name, cleanup.enter_context(new_topics([name]))
        self.first: dict[str, Record] = {}
        self.repeats = 0

    def read(self) -> list[Record]:
        """Returns the first record of each event so far, each partition in its order. Repeats would end a wait too early."""
        for record in self.reader.read():
            first = self.first.setdefault(record.header("event_id"), record)
            self.repeats += first is not record
            # The subject may have a newer version by the time of a repeat.
            is_same = record.value == first.value or schema_id(record.value) > schema_id(first.value)
            expect(is_same and (record.partition, record.key) == (first.partition, first.key), f"a repeat differs: {record!r:.500}, {first!r:.500}")
        return list(self.first.values())


class Stage:
    def __init__(self, title: str, cleanup: ExitStack) -> None:
        self.name, self.folder, self.cleanup = f"schemas_{secrets.token_hex(4)}", WORK / title, cleanup
        self.database = cleanup.enter_context(new_database(self.name))
        self.sql = self.database.sql
        self.registry = SchemaRegistryClient({"url": os.environ["REGISTRY_URL"]})
        self.walpost = {role: Walpost(self.folder, role) for role in ("run", "consume")}
        self.processes: list[subprocess.Popen[bytes]] = []

    def insert(self, topic: Topic, events: Sequence[tuple[str, str]], table: str = "outbox") -> None:
        """Commits events, each a key and a payload."""
        self.sql(f"""INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
            SELECT %s, key, 'Event', payload::jsonb FROM unnest(%s::text[], %s::text[]) AS event(key, payload)""",
                 topic.name, [key for key, _ in events], [payload for _, payload in events])

    def dead_letters(self) -> list[str]:
        """Returns the errors of those that have failed themselves."""
        return [text for text, in self.sql("SELECT error_code || ': ' || error_text FROM walpost.dead_letter WHERE error_class IS NOT NULL ORDER BY id")]

    def wait(self, what: str, probe: Callable[[], object]) -> None:
        def holds() -> object:
            expect(all(process.poll() is None for process in self.processes), f"walpost ended before {what}")
            return probe()

        wait_until(what, holds)

    def topic(self, suffix: str) -> Topic:
        return Topic(f"{self.name}.{suffix}", self.cleanup)

    def explain_repeats(self, *topics: Topic) -> None:
        """Allows only the repeats that the publisher reports, as after a lost connection. An undisturbed run may have none."""
        repeats, reported = sum(topic.repeats for topic in topics), self.walpost["run"].metric("walpost_duplicates_possible_total")
        expect(repeats <= reported, f"{repeats} records are repeats, but walpost reports only {reported:.0f}")
        if repeats:
            print(f"        {repeats} records are repeats, and walpost reports {reported:.0f}", flush=True)

    def register(self, subject: str, schema: Schema) -> int:
        return int(self.registry.register_schema(subject, schema))

    def reference(self, name: str, schema: Schema) -> SchemaReference:
        """Registers a schema for others to refer to."""
        subject = f"{self.name}.{name}"
        self.register(subject, schema)
        return SchemaReference(name, subject, 1)

    def configure(self, role: str, text: str, registry: str | None = None) -> None:
        """Writes the configuration for the command `role`, `run` or `consume`."""
        slot = f'slot = "{self.name}"' if role == "run" else ""
        self.walpost[role].configure(self.database.url, f'{slot}\n[registry]\nurl = "{registry or os.environ["REGISTRY_URL"]}"\nrefresh = "1s"\n{text}')

    def start(self, role: str) -> None:
        self.processes.append(self.cleanup.enter_context(self.walpost[role].started(role)))
