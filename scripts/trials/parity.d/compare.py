"""Publishes each shape with Debezium and with walpost, and judges the differences."""

import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from connect import Worker, database_settings
from harness.checks import Failure, wait_until
from harness.database import new_database
from harness.processes import Walpost
from harness.topics import Record, Topics, new_topics
from results import Clock, by_row, differences, listed, read_golden, write_golden
from shapes import GOLDEN, PARTITIONS, Shape
from walpost import import_connector

# Shapes in progress at a time. More connectors would only compete for the processors.
AT_A_TIME = 3


@dataclass(frozen=True)
class Trial:
    """What a shape's run needs. The database is its own, because every slot of a database receives log messages."""

    shape: Shape
    worker: Worker
    work: Path
    tag: str

    def fill(self, text: str) -> str:
        return text.replace("@TAG@", self.tag)

    def run(self) -> list[dict[str, Any]]:
        """Returns a line for each row: Debezium's record, and the fields in which walpost's differs."""
        shape, tag = self.shape, self.tag
        # Brokers refuse a timestamp that is more than an hour ahead, unless the topic allows it.
        settings = {"retention.ms": shape.retention, "message.timestamp.after.max.ms": str(2**63 - 1)}
        with new_database(tag) as database, new_topics([self.fill(topic) for topic in shape.topics], PARTITIONS, settings) as topics:
            config = {name: self.fill(value) for name, value in shape.config.items()}
            config |= database_settings(database.url) | {"slot.name": tag, "publication.name": "connector"}
            database.sql(f"{';'.join(shape.tables.values())}; CREATE PUBLICATION connector FOR TABLE {','.join(shape.tables)}")
            walpost = Walpost(self.work / shape.name)
            is_imported = import_connector(walpost, config, self.worker)
            walpost.env |= {"WALPOST_POSTGRES__SLOT": f"{tag}_walpost", "WALPOST_POSTGRES__PUBLICATION": "walpost"}
            if not shape.snapshot:
                database.sql(f"SELECT pg_create_logical_replication_slot('{tag}', 'pgoutput')")
                if is_imported:
                    walpost.command("init")
            now = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
            began = database.sql(now)[0][0] - 1
            database.sql(self.fill(";".join(row.statement for row in shape.rows)))
            clock = Clock(began, database.sql(now)[0][0])
            # The publishers take turns on the same topics. Debezium is first, so that it meets no log message of `walpost drain`.
            theirs = by_row(shape, self.by_debezium(config, topics), tag, clock)
            ours = by_row(shape, self.by_walpost(walpost, topics) if is_imported else [], tag, clock)
        lines = []
        for number, (debezium, own) in enumerate(zip(theirs, ours), 1):
            differing = differences(debezium, own)
            lines.append({"row": number, "debezium": debezium} | ({"walpost": differing} if differing else {}))
        return lines

    def by_debezium(self, config: dict[str, str], topics: Topics) -> list[Record]:
        records: list[Record] = []
        name = self.shape.name

        def is_done() -> bool:
            records.extend(topics.read())
            if failure := self.worker.failure(name):
                print(f"{name}: Debezium stops: {failure}", flush=True)
            return bool(failure) or len({record.header("id") for record in records}) >= len(self.shape.rows)

        with self.worker.connector(name, config):
            wait_until(f"Debezium has published {name}", is_done)
        return records + topics.read()

    def by_walpost(self, walpost: Walpost, topics: Topics) -> list[Record]:
        if self.shape.snapshot:
            walpost.env["WALPOST_OUTBOX__0__ORDER_BY"] = self.shape.snapshot
            walpost.command("init", "--include-existing")
        with walpost.started("run", "--exit-on-stop"):
            walpost.drain("--timeout", "1m")
        return topics.read()


def judge(name: str, lines: list[dict[str, Any]], allowed: set[tuple[str, str]]) -> list[str]:
    """Returns what contradicts the manual's table."""
    problems, found = [], set()
    for line in lines:
        for field, ours in line.get("walpost", {}).items():
            found.add((name, field))
            if (name, field) not in allowed:
                theirs = line["debezium"] if field == "record" else line["debezium"][field]
                problems.append(f"row {line['row']} differs in {field}, which docs/reference/debezium.md does not list\n"
                                f"    Debezium  {json.dumps(theirs, ensure_ascii=False)}\n    walpost   {json.dumps(ours, ensure_ascii=False)}")
    return problems + [f"docs/reference/debezium.md lists a difference in {field} that does not occur" for shape, field in allowed - found if shape == name]


def compare(shapes: list[Shape], worker: Worker, work: Path, record: bool) -> bool:
    allowed, began = listed(), time.monotonic()

    def passes(shape: Shape) -> bool:
        try:
            lines = Trial(shape, worker, work, f"parity{secrets.token_hex(4)}").run()
        except Failure as failure:
            print(f"FAIL  {shape.name}: {failure}", flush=True)
            return False
        problems = judge(shape.name, lines, allowed)
        if record:
            write_golden(shape.name, lines)
        elif lines != read_golden(shape.name):
            problems.append(f"the result is not the one in {GOLDEN}/records; --record stores it")
        fields = sorted({field for line in lines for field in line.get("walpost", {})})
        passed = f"ok    {shape.name}: " + (f"differs as listed, in {', '.join(fields)}" if fields else "the same")
        print("\n".join(f"FAIL  {shape.name}: {problem}" for problem in problems) or passed, flush=True)
        return not problems

    with ThreadPoolExecutor(AT_A_TIME) as pool:
        failed = list(pool.map(passes, shapes)).count(False)
    print(f"{len(shapes)} shapes with {sum(len(shape.rows) for shape in shapes)} rows in {time.monotonic() - began:.0f} s; {failed} failed")
    return not failed
