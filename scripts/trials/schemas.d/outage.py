"""The registry is unreachable for a while, and then lacks a subject."""

import json
import os
import select
import socket
import threading
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from exchange import contexts, outbox, prepare_consumer
from formats import Format
from harness.checks import expect
from stage import Stage, Topic

EVENTS = 20


class Gate:
    """Forwards connections to the registry, or closes them. A restart would lose the registry's schemas."""

    def __init__(self) -> None:
        self.target, self.is_open, self.refused = urlsplit(os.environ["REGISTRY_URL"]), True, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}{self.target.path}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self.forward, args=[self.listener.accept()[0]], daemon=True).start()

    def forward(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((self.target.hostname, self.target.port or 80)) as server:
            while True:
                ready = select.select([client, server], [], [])[0][0]
                data = ready.recv(65536)
                if not data or not self.is_open:
                    self.refused += bool(data)
                    return
                (server if ready is client else client).sendall(data)


def prove(stage: Stage, kind: Format) -> str:
    gate = Gate()
    stage.cleanup.callback(gate.listener.close)
    cached, uncached, unregistered, raw = (stage.topic(name) for name in ("cached", "uncached", "unregistered", "raw"))
    schema = kind.small_schema({"n": "long"})
    for topic in (cached, uncached):
        stage.register(f"{topic.name}-value", schema)
    stage.configure("run", outbox(kind, '[[outbox]]\ntable = "public.plain"\ntopic = "{aggregate_type}"'), gate.url)
    stage.walpost["run"].command("init", "--create-table")
    prepare_consumer(stage, cached, "value", gate.url)
    stage.start("run")

    def write(topic: Topic, first: int = 0) -> None:
        stage.insert(topic, [("key", json.dumps({"n": n})) for n in range(first, first + EVENTS)], "plain" if topic is raw else "outbox")

    def arrives(topic: Topic, count: int) -> None:
        stage.wait(f"{topic.name} has {count} records", lambda: len(topic.read()) >= count)

    def status() -> Any:
        return json.loads(stage.walpost["run"].command("status", "--json", codes=(0, 1)).stdout)

    def is_shown(topic: Topic) -> bool:
        now = status()
        return topic.name in json.dumps(now["waiting_topics"]) and bool(now.get("schema_errors"))

    def handed() -> list[int]:
        return [n for n, in stage.sql("SELECT (payload->>'n')::integer FROM handed ORDER BY 1")]

    write(cached)
    arrives(cached, EVENTS)

    gate.is_open = False
    stage.start("consume")
    write(uncached)
    write(cached, EVENTS)
    write(raw)
    arrives(cached, 2 * EVENTS)
    arrives(raw, EVENTS)
    stage.wait("status shows the outage", lambda: is_shown(uncached))
    stage.wait("the consumer has tried the registry", lambda: gate.url in (stage.folder / "consume.log").read_text())
    before = gate.refused
    stage.wait("walpost has tried again", lambda: gate.refused >= before + 3)
    expect(not uncached.read() and not handed(), "events passed without their schema")

    gate.is_open = True
    write(unregistered)
    arrives(uncached, EVENTS)
    stage.wait("the consumer has caught up", lambda: handed() == list(range(2 * EVENTS)))
    stage.wait("status shows the missing subject", lambda: is_shown(unregistered))
    write(cached, 2 * EVENTS)
    arrives(cached, 3 * EVENTS)
    expect(not unregistered.read(), "events passed without a subject")
    stage.register(f"{unregistered.name}-value", schema)
    arrives(unregistered, EVENTS)
    stage.wait("status shows no error", lambda: not status()["waiting_topics"] and not status().get("schema_errors"))

    read = kind.deserializer(schema)
    for topic, count in ((cached, 3 * EVENTS), (uncached, EVENTS), (unregistered, EVENTS)):
        numbers = [kind.number(read(record.value, contexts(topic.name)[1])) for record in topic.read()]
        expect(numbers == list(range(count)), f"{topic.name} has its events not once and in order: {numbers}")
    stage.explain_repeats(cached, uncached, unregistered, raw)
    expect(not stage.sql("SELECT FROM walpost.dead_letter UNION ALL SELECT FROM walpost.consumer_dead_letter"), "the outage made dead letters")
    return "only the topics without a schema waited, status showed them, and all arrived in order without a dead letter"
