"""walpost replaces a relay with the checklist of docs/how-to/relay.md. Codec, partitioner and further headers come only from `check`."""

import os
import re
import secrets
from contextlib import ExitStack, closing

from confluent_kafka import Consumer, KafkaException, TopicPartition

from harness.checks import expect, wait_until
from harness.database import new_database
from harness.processes import WORK, Walpost
from harness.topics import CLIENT, new_topics
from outbox import BACKLOG, KEYS, UNMAPPED, Outbox, advice, proposed_mapping
from programs import consuming, relay

BROKERS = os.environ["KAFKA_BROKERS"]
PARTITIONS = 6
# What the application's developer knows: the column for each header of the relay.
COLUMNS = {"message-id": "event_id", "__TypeId__": "event_type"}


def create_group(name: str) -> None:
    """An existing consumer has offsets. Without them, most clients would begin at the topic's end."""
    with closing(Consumer(CLIENT | {"group.id": name})) as group:

        def commits() -> bool:
            try:
                group.commit(offsets=[TopicPartition(name, partition, 0) for partition in range(PARTITIONS)], asynchronous=False)
            except KafkaException:
                return False
            return True

        wait_until("the group has offsets", commits)


def configure(walpost: Walpost, url: str, name: str) -> list[str]:
    """Maps the table, and follows the advice of `check`. Returns the settings that it has advised."""
    walpost.configure(url, f'slot = "{name}"\n{UNMAPPED}topic = "{name}"')
    mapping = proposed_mapping(walpost)

    def write(headers: list[str], properties: list[str]) -> None:
        additional = ", ".join(f'{{ column = "{COLUMNS[it]}", placement = "header", as = "{it}" }}' for it in ["message-id", *headers])
        outbox = mapping.replace("[[outbox]]\n", f"[[outbox]]\nadditional = [{additional}]\n")
        walpost.configure(url, f'slot = "{name}"\n{outbox}[kafka.properties]\n' + "\n".join(properties))

    write([], [])
    found = advice(walpost)
    headers = [header for header in COLUMNS if f'as = "{header}"' in found.get("kafka.headers", "")]
    properties = re.findall(r"set `([^`]+ = [^`]+)` in `\[kafka.properties\]`", "\n".join(found.values()))
    write(headers, properties)
    return [*properties, *(f"header {header}" for header in headers)]


def prove(client: str) -> str:
    name = f"clients_{secrets.token_hex(4)}"
    with ExitStack() as cleanup:
        database = cleanup.enter_context(new_database(name))
        topic = cleanup.enter_context(new_topics([name], PARTITIONS))
        outbox = Outbox(database)
        walpost = Walpost(WORK / client)
        create_group(name)
        consumer = cleanup.enter_context(consuming(client, BROKERS, name))
        events = outbox.write(KEYS - 5)
        relay(client, BROKERS, name, events)
        consumer.wait_for(events)

        advised = configure(walpost, database.url, name)
        walpost.command("init")
        # The relay is still running, so both send these. They have new keys, as kafka-go's relay keeps no key in order.
        overlap = outbox.write(4) + outbox.write(1, are_tombstones=True)
        relay(client, BROKERS, name, overlap)
        events += overlap

        found = advice(walpost)
        expect("kafka.headers" not in found, f"check still warns: {found.get('kafka.headers')}")
        must_catch_up = "catch up" in found.get("kafka.keys", "")
        if must_catch_up:
            consumer.wait_for(events)
            advised.append("catching up")
        before = {record.key: record.partition for record in topic.read()}

        events += outbox.write(BACKLOG)
        cleanup.enter_context(walpost.started("run"))
        consumer.wait_for(events)
        events += outbox.write_burst()
        consumer.expect_exactly(events)
        moved = {record.key for record in topic.read() if record.partition != before[record.key]}
        expect(bool(moved) == must_catch_up, f"{len(moved)} of {KEYS} keys have moved, and check said: {found.get('kafka.keys', 'nothing')}")
        return f"{len(events)} events in order, {len(moved)} of {KEYS} keys moved; check advised {', '.join(advised) or 'nothing'}"
