"""The shapes of tests/golden/parity: a connector's configuration, its tables and their rows. tests/it/records/parity/shapes.rs reads the same files."""

import hashlib
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
GOLDEN = ROOT / "tests/golden/parity"
PARTITIONS = 6


@dataclass(frozen=True)
class Row:
    id: str
    statement: str


@dataclass(frozen=True)
class Shape:
    """Texts still contain the placeholder @TAG@."""

    name: str
    config: dict[str, str]
    tables: dict[str, str]  # Name, and the statement that creates it.
    rows: list[Row]
    topics: list[str]
    retention: str
    exact_time: bool
    snapshot: str | None


def properties(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.splitlines() if line)


def read_shape(name: str, entry: dict[str, Any], settings: dict[str, str], tables: list[dict[str, Any]]) -> Shape:
    created: dict[str, str] = {}
    rows: list[Row] = []
    digest = hashlib.sha256(name.encode()).hexdigest()[:8]
    for table in tables:
        table_name = f"public.{name.replace('-', '_')}_{len(created) + 1}"
        id_type = table.get("id", "uuid")
        columns = [
            f"id {id_type} PRIMARY KEY",
            "aggregatetype varchar(255) NOT NULL",
            f"aggregateid {table.get('key', 'varchar(255) NOT NULL')}",
            f"payload {table.get('payload', 'jsonb')}",
            *([table["more"]] if "more" in table else []),
        ]
        created[table_name] = f"CREATE TABLE {table_name} ({', '.join(columns)})"
        for text in table["rows"]:
            number = len(rows) + 1
            row_id = f"{digest}-0000-4000-8000-{number:012}" if id_type == "uuid" else f"{int(digest, 16)}{number:03}"
            statement = text if "@ID@" in text else f"INSERT INTO @TABLE@ VALUES ('@ID@', {text})"
            rows.append(Row(row_id, statement.replace("@ID@", row_id).replace("@TABLE@", table_name)))
    lines = [settings[part] for part in ["base", *entry.get("with", [])]] + [entry.get("config", "")]
    return Shape(
        name=name,
        config=properties("\n".join(lines)) | {"table.include.list": ",".join(created)},
        tables=created,
        rows=rows,
        topics=entry.get("topics", ["@TAG@.order"]),
        retention=entry.get("retention", "-1"),
        exact_time=entry.get("exact_time", False),
        snapshot=entry.get("snapshot"),
    )


def read_shapes() -> list[Shape]:
    file = tomllib.loads((GOLDEN / "shapes.toml").read_text("utf-8"))
    tables = tomllib.loads((GOLDEN / "tables.toml").read_text("utf-8"))
    return [read_shape(name, entry, file["settings"], tables[entry["tables"]]) for name, entry in file["shapes"].items()]
