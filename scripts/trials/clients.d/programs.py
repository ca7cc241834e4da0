"""The clients' programs. Each takes the arguments `relay` or `consume`, the broker, and the topic or queue.

An event is a line with id, key and value, separated by tabs. A tombstone's value is `null`. A relay sends the lines of its
input, with the id in header `message-id`. A consumer prints each event after the word `event` and a tab.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.checks import LIMIT, expect, wait_until
from harness.processes import WORK, running
from outbox import Event

HERE = Path(__file__).parent
# In bytes. A stalled Spring consumer writes this much within seconds.
LARGEST_LOG = 5_000_000


def command(client: str) -> list[str]:
    java = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", os.environ["CLIENTS_CLASSPATH"]]
    return {
        "kafkajs": ["node", str(HERE / "node/kafkajs.js")],
        "nestjs": ["node", str(HERE / "node/nestjs.js")],
        "kafka-python": [sys.executable, str(HERE / "kafka_python.py")],
        "sarama": [os.environ["CLIENTS_GO"], client],
        "kafka-go": [os.environ["CLIENTS_GO"], client],
        "spring-kafka": [*java, "shop.SpringKafka"],
        "spring-amqp": [*java, "shop.SpringAmqp"],
    }[client]


def relay(client: str, brokers: str, topic: str, events: list[Event]) -> None:
    lines = "".join(f"{event.id}\t{event.key}\t{json.dumps(event.value)}\n" for event in events)
    done = subprocess.run([*command(client), "relay", brokers, topic], input=lines, capture_output=True, encoding="utf-8", timeout=LIMIT, check=False)
    expect(done.returncode == 0, f"the relay exited with {done.returncode}: {done.stderr[-500:]}")


class Consumer:
    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    def events(self) -> dict[str, Event]:
        """Returns what has arrived by its id, in the order of arrival and without duplicates."""
        expect(self.process.poll() is None, f"the consumer exited with {self.process.returncode}; see {self.log}")
        expect(self.log.stat().st_size < LARGEST_LOG, f"the consumer floods its log; see {self.log}")
        events: dict[str, Event] = {}
        # The last line may be unfinished.
        for line in self.log.read_text("utf-8", "replace").split("\n")[:-1]:
            if line.startswith("event\t"):
                _, event_id, key, value = line.split("\t")
                events.setdefault(event_id, Event(event_id, key, json.loads(value)))
        return events

    def wait_for(self, events: list[Event]) -> None:
        wait_until(f"the consumer has {len(events)} events; see {self.log}", lambda: self.events().keys() >= {event.id for event in events})

    def expect_exactly(self, events: list[Event]) -> None:
        """Each key must have these events, unchanged and in this order."""
        self.wait_for(events)
        arrived = list(self.events().values())
        for key in {event.key for event in events + arrived}:
            expect([it for it in arrived if it.key == key] == [it for it in events if it.key == key], f"the events of key {key} differ; see {self.log}")


@contextmanager
def consuming(client: str, broker: str, source: str) -> Iterator[Consumer]:
    log = WORK / f"{client}.log"
    with running([*command(client), "consume", broker, source], log) as process:
        yield Consumer(process, log)
