"""An application's light load, and the verdict on what a consumer has applied of it."""

import random
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import psycopg

from .checks import expect
from .database import Database

RATE = 100  # Events a second, from all writers.
WRITERS = 2
KEYS = 200

# Clean-up empties the outbox, and a writer may lose the answer to its COMMIT. So table `written` says what was committed.
SOURCE = """
CREATE TABLE aggregate (key text PRIMARY KEY, version bigint NOT NULL);
CREATE TABLE written (key text, version bigint, id text)"""
# The aggregate's lock makes versions rise in commit order.
WRITE = """
WITH changed AS (INSERT INTO aggregate VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET version = aggregate.version + 1 RETURNING *),
event AS (INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
  SELECT 'order', key, version, 'Changed', jsonb_build_object('version', version, 'note', %s::text) FROM changed RETURNING *)
INSERT INTO written SELECT aggregate_id, aggregate_version, event_id FROM event"""
# Table `applied` has no unique key, which would hide a second call. The function rejects the keys in table `refused`.
TARGET = """
CREATE TABLE applied (turn bigint GENERATED ALWAYS AS IDENTITY, key text, version bigint, id text);
CREATE TABLE refused (key text);
CREATE FUNCTION apply(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF EXISTS (SELECT FROM refused WHERE key = (e).key) THEN RAISE 'refused'; END IF;
  INSERT INTO applied (key, version, id) VALUES ((e).key, ((e).payload->>'version')::bigint, (e).id);
END $$"""


class Load:
    def __init__(self, source: Database, target: Database) -> None:
        self.source, self.target, self.stop = source, target, threading.Event()
        self.excused: list[str] = []
        source.sql(SOURCE)
        target.sql(TARGET)

    def write(self, writer: int) -> None:
        dice = random.Random(writer)
        with closing(Database(self.source.url)) as session:
            while not self.stop.is_set():
                key, count, began = str(dice.randrange(KEYS)), dice.randint(1, 5), time.monotonic()
                # The server may be restarting.
                with suppress(psycopg.OperationalError):
                    session.sql("BEGIN")
                    for _ in range(count):
                        session.sql(WRITE, key, dice.randbytes(100).hex())
                    session.sql("ROLLBACK" if dice.random() < 0.05 else "COMMIT")
                self.stop.wait(began + count * WRITERS / RATE - time.monotonic())

    @contextmanager
    def writing(self) -> Iterator[None]:
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(self.write, writer) for writer in range(WRITERS)]
            try:
                yield
            finally:
                self.stop.set()
                for writer in writers:
                    writer.result()

    def versions(self) -> dict[str, int]:
        """Returns the newest committed version of each key, which is also the number of its events."""
        return dict(self.source.sql("SELECT key, version FROM aggregate"))

    def ids(self) -> set[str]:
        return {event for (event,) in self.source.sql("SELECT id FROM written")}

    def excuse(self, ids: Collection[str]) -> None:
        """Leaves out of the verdict these events, whose commits a failover has lost. They may have been published before it."""
        self.excused += ids

    def is_applied(self, versions: dict[str, int], but: Collection[str] = ()) -> bool:
        applied = dict(self.target.sql("SELECT key, max(version) FROM applied WHERE id <> ALL (%s) GROUP BY key", self.excused))
        return all(applied.get(key, 0) >= version for key, version in versions.items() if key not in but)

    def judge(self) -> int:
        """Fails unless each committed event was applied once and in its key's order, and no other. Returns their number."""
        written = self.source.sql("SELECT key, version, id FROM written ORDER BY key, version")
        applied = self.target.sql("SELECT key, version, id FROM applied WHERE id <> ALL (%s) ORDER BY key, turn", self.excused)
        lost, extra, repeats = sorted(set(written) - set(applied)), sorted(set(applied) - set(written)), len(applied) - len(set(applied))
        expect(written, "no event was committed")
        expect(not lost, f"{len(lost)} committed events were not applied, such as {lost[:3]}")
        expect(not extra, f"{len(extra)} events were applied but never committed, such as {extra[:3]}")
        first = next((found for found, wanted in zip(applied, [*written, None]) if found != wanted), None)
        expect(not repeats, f"{repeats} events were applied again; the first difference is at {first}")
        expect(not first, f"event {first} was applied out of order")
        return len(written)
