"""An application's outbox that was made for a polling relay, and the mapping that `check` proposes for it."""

import json
from dataclasses import dataclass

from harness.checks import expect
from harness.database import Database
from harness.processes import Walpost

KEYS = 60
BACKLOG = 1000
BURST = 20
UNMAPPED = '[[outbox]]\ntable = "public.outgoing"\n'


@dataclass(frozen=True)
class Event:
    id: str
    key: str
    # Parsed JSON, or None for a tombstone.
    value: object


class Outbox:
    def __init__(self, database: Database) -> None:
        self.database = database
        self.count = 0
        database.sql("""CREATE TABLE public.outgoing (
            id bigserial PRIMARY KEY, event_id uuid NOT NULL UNIQUE DEFAULT gen_random_uuid(), aggregate_id text NOT NULL,
            event_type text NOT NULL DEFAULT 'shop.OrderPlaced', payload text, created_at timestamptz NOT NULL DEFAULT now())""")

    def write(self, count: int, *, are_tombstones: bool = False) -> list[Event]:
        """Commits these events in one transaction. Their text repeats, because a batch is compressed only if that makes it smaller."""
        rows = self.database.sql(
            """INSERT INTO outgoing (aggregate_id, payload)
               SELECT 'order-' || mod(n, %s), CASE WHEN NOT %s THEN json_build_object('number', n, 'note', repeat('fragile ', 30)) END
               FROM generate_series(%s::int, %s::int) n RETURNING event_id::text, aggregate_id, payload::json""",
            KEYS, are_tombstones, self.count + 1, self.count + count)
        self.count += count
        return [Event(*row) for row in rows]

    def write_burst(self) -> list[Event]:
        """Commits a burst, a tombstone, and an event of each key, which shows that the tombstone stops nothing."""
        return self.write(BURST) + self.write(1, are_tombstones=True) + self.write(KEYS)


def advice(walpost: Walpost) -> dict[str, str]:
    """Returns the message and the fix of each warning or failure of `check`, by its id."""
    findings = json.loads(walpost.command("check", "--json", codes=(0, 3)).stdout)
    return {it["id"]: f"{it['message']}: {it['fix']}" for it in findings if it["level"] != "pass"}


def proposed_mapping(walpost: Walpost) -> str:
    _, heading, block = advice(walpost).get("table.columns", "").partition("[[outbox]]\n")
    expect(block, "check proposes no mapping")
    return f"{heading}{block}\n"
