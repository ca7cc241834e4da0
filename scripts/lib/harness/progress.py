"""A held key that keeps getting events, and the verdict on whether the slot follows delivery."""

import secrets
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import psycopg

from .checks import expect
from .database import Database
from .deployment import Deployment
from .load import RATE, WRITE
from .topics import limit_records

HELD_KEY = "held"
# Seconds, with room for a busy machine. `scripts/bench held-key` measures the real time.
PASSES_WITHIN = 15
# As with a distant database, the key's next event is then committed before the dead letter of the previous one.
SLOW_WRITES = """
CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_sleep_until(transaction_timestamp() + '200 ms');
  RETURN NULL;
END $$;
CREATE TRIGGER delay BEFORE INSERT ON walpost.dead_letter EXECUTE FUNCTION public.delay()"""
IS_STORED = "SELECT FROM written w JOIN walpost.dead_letter d ON d.event_id = w.id WHERE w.key = %s AND w.version = %s"
HAS_PASSED = "SELECT FROM pg_replication_slots WHERE slot_name = %s AND confirmed_flush_lsn >= %s::pg_lsn"


def write_held(url: str, stop: threading.Event) -> None:
    with closing(Database(url)) as session:
        while not stop.is_set():
            began = time.monotonic()
            # The server may be restarting.
            with suppress(psycopg.OperationalError):
                session.sql(WRITE, HELD_KEY, "")
            stop.wait(began + 1 / RATE - time.monotonic())


@contextmanager
def key_held(deployment: Deployment) -> Iterator[None]:
    """A dead letter holds a key that gets RATE events a second during the block. A replay releases them after it."""
    source, stop = deployment.source, threading.Event()
    limit_records(deployment.name, 200_000)
    source.sql(SLOW_WRITES)
    # Random, so that it is too large after compression too.
    source.sql(WRITE, HELD_KEY, secrets.token_hex(300_000))
    deployment.wait("the event has a dead letter", lambda: source.sql(IS_STORED, HELD_KEY, 1))
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write_held, source.url, stop)
        try:
            yield
        finally:
            stop.set()
            writer.result()
    source.sql("DROP FUNCTION public.delay CASCADE")
    limit_records(deployment.name, 1_000_000)
    deployment.publishers[0].command("dead-letters", "replay", "--all")
    deployment.wait("the dead letters are resolved", lambda: not deployment.dead_letters())
    print(f"ok      the held key was released after {deployment.load.versions()[HELD_KEY]} events", flush=True)


def expect_slot_passes(deployment: Deployment, within: int = PASSES_WITHIN) -> float:
    """Waits until all that is committed now is settled, and fails unless the slot then passes it in time. Returns the seconds.

    Call it under load, while no fault holds the slot. A backlog does not count against the publisher.
    """
    source, load = deployment.source, deployment.load
    [(lsn,)] = source.sql("SELECT pg_current_wal_lsn()")
    versions = load.versions()

    def is_settled() -> bool:
        is_stored = HELD_KEY in versions and source.sql(IS_STORED, HELD_KEY, versions[HELD_KEY])
        return load.is_applied(versions, but=[HELD_KEY] if is_stored else [])

    deployment.wait("the committed events are applied or have dead letters", is_settled)
    settled = time.monotonic()
    while not source.sql(HAS_PASSED, deployment.name, lsn):
        expect(time.monotonic() < settled + within, f"all events before {lsn} have been settled for {within} s, but the slot has not passed them")
        time.sleep(0.1)
    return time.monotonic() - settled


def expect_progress(deployment: Deployment, step: str, within: int = PASSES_WITHIN) -> None:
    """Judges the slot's progress for ten seconds or more."""
    deployment.expect_flow(but=[HELD_KEY])
    end, longest = time.monotonic() + 10, 0.0
    while time.monotonic() < end:
        longest = max(longest, expect_slot_passes(deployment, within))
    print(f"ok      {step}: the slot passed settled events within {longest:.1f} s", flush=True)
