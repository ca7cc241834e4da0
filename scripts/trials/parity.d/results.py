"""Records in the form in which they are stored and compared, and the manual's table of differences."""

import hashlib
import json
import re
from dataclasses import dataclass
from typing import Any

from harness.checks import Failure
from harness.topics import Record
from shapes import GOLDEN, ROOT, Shape

FIELDS = ["topic", "partition", "key", "value", "headers", "timestamp"]
LONGEST = 4000  # Bytes; a longer value is stored as its hash.

# A record's fields, or None for a row without a record.
Result = dict[str, Any] | None


@dataclass(frozen=True)
class Clock:
    """Milliseconds since 1970: the rows were committed between `began` and `committed`."""

    began: int
    committed: int

    def label(self, timestamp: int, exact: bool) -> int | str:
        if not self.began <= timestamp < self.began + 3_600_000:
            return timestamp
        if not exact:
            return "now"
        return "commit" if timestamp <= self.committed else "processing"


def stored(data: bytes | None, tag: str) -> object:
    if data is None:
        return None
    if len(data) > LONGEST:
        return {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
    try:
        return data.decode().replace(tag, "@TAG@")
    except UnicodeDecodeError:
        return {"hex": data.hex()}


def by_row(shape: Shape, records: list[Record], tag: str, clock: Clock) -> list[Result]:
    """Returns one result for each row. Refuses a record that is repeated, out of order, or of no row."""
    numbers = {row.id: number for number, row in enumerate(shape.rows)}
    results: list[Result] = [None] * len(shape.rows)
    last: dict[tuple[str, int], int] = {}
    for record in records:
        number = numbers.get(record.header("id"))
        if number is None or results[number] is not None or number < last.get((record.topic, record.partition), 0):
            raise Failure(f"{shape.name}: a record is repeated, out of order, or of no row: {record!r:.500}")
        last[record.topic, record.partition] = number
        results[number] = {
            "topic": record.topic.replace(tag, "@TAG@"),
            # Both publishers choose any partition for a record without a key.
            "partition": "any" if record.key is None else record.partition,
            "key": stored(record.key, tag),
            "value": stored(record.value, tag),
            "headers": [[name, "@RUN@" if name == "__debezium.context.runId" else stored(value, tag)] for name, value in record.headers],
            "timestamp": clock.label(record.timestamp, shape.exact_time),
        }
    return results


def differences(debezium: Result, walpost: Result) -> dict[str, Any]:
    """Returns walpost's side of each field that differs; of `record`, if only one publisher has a record."""
    if debezium is None or walpost is None:
        return {} if debezium == walpost else {"record": walpost}
    return {field: walpost[field] for field in FIELDS if debezium[field] != walpost[field]}


def listed() -> set[tuple[str, str]]:
    """Returns shape and field of each difference in the manual's table, whose last column reads like: key, value: `one`, `two`."""
    found = set()
    for line in (ROOT / "docs/reference/debezium.md").read_text("utf-8").splitlines():
        if line.startswith("|"):
            fields, _, shapes = line.split("|")[-2].partition(":")
            found |= {(shape, field.strip()) for shape in re.findall("`(.*?)`", shapes) for field in fields.split(",")}
    return found


def read_golden(name: str) -> list[dict[str, Any]]:
    file = GOLDEN / f"records/{name}.jsonl"
    return [json.loads(line) for line in file.read_bytes().splitlines()] if file.exists() else []


def write_golden(name: str, lines: list[dict[str, Any]]) -> None:
    text = "".join(json.dumps(line, ensure_ascii=False, separators=(",", ":")) + "\n" for line in lines)
    (GOLDEN / f"records/{name}.jsonl").write_text(text, "utf-8")
