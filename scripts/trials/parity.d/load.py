"""Writers that commit numbered events, and the verdict on the records that arrive."""

import json
import random
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg

from harness.checks import Failure
from harness.database import Database
from harness.topics import Record

TABLE = """CREATE TABLE public.outbox (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL,
    type varchar(255) NOT NULL, payload jsonb, created_at timestamptz NOT NULL)"""
INSERT = "INSERT INTO public.outbox VALUES (%s, 'order', %s, 'OrderChanged', %s, now())"
WRITERS = 4
KEYS = 50  # For each writer. A key has one writer, so its numbers rise in commit order.
PAUSE = 0.02  # Seconds inside each transaction, so that those of the writers overlap.


class Load:
    def __init__(self, database: Database) -> None:
        self.database, self.stop = database, threading.Event()

    def write(self, writer: int) -> None:
        dice, number = random.Random(writer), 0
        with psycopg.connect(self.database.url) as connection:
            while not self.stop.is_set():
                for _ in range(dice.randint(1, 5)):
                    number += 1
                    key = f"{writer}-{dice.randrange(KEYS)}"
                    connection.execute(INSERT, [uuid.uuid4(), key, json.dumps({"key": key, "number": number})])
                self.stop.wait(PAUSE)
                if dice.random() < 0.05:
                    connection.rollback()
                else:
                    connection.commit()

    def count(self) -> int:
        return int(self.database.sql("SELECT count(*) FROM public.outbox")[0][0])

    def committed(self) -> set[str]:
        return {row[0] for row in self.database.sql("SELECT id::text FROM public.outbox")}


@contextmanager
def writing(database: Database) -> Iterator[Load]:
    load = Load(database)
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(load.write, writer) for writer in range(WRITERS)]
        try:
            yield load
        finally:
            load.stop.set()
        for writer in writers:
            writer.result()


def content(record: Record) -> object:
    """Returns what both publishers must agree on; docs/reference/debezium.md lists the timestamp and the context headers as differences."""
    return record.partition, record.key, record.value, [header for header in record.headers if not header[0].startswith("__debezium.context.")]


class Arrivals:
    """The first record of each event. Refuses one that is out of order or changes its key's partition, and a repeat that differs."""

    def __init__(self) -> None:
        self.first: dict[str, Record] = {}
        self.last: dict[str, tuple[int, int]] = {}  # Partition and number of each key.
        self.repeats = 0

    def add(self, records: list[Record]) -> None:
        for record in records:
            if first := self.first.get(record.header("id")):
                self.repeats += 1
                if content(first) != content(record):
                    raise Failure(f"a repeat differs from the first record: {record}, {first}")
                continue
            self.first[record.header("id")] = record
            event = json.loads(record.value or b"")
            partition, number = self.last.get(event["key"], (record.partition, 0))
            if partition != record.partition or number >= event["number"]:
                raise Failure(f"{record} follows number {number} of its key in partition {partition}")
            self.last[event["key"]] = record.partition, event["number"]
