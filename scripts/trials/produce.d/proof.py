"""Calls one example as an application would, and compares the topic with the calls that were answered `paid`."""

import json
import secrets
import select
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field

import psycopg

from examples import block
from harness.checks import LIMIT, Failure, expect, wait_until
from stage import Stage

WRITERS = 3
PAYMENTS_OF_A_WRITER = 20
# The apostrophe and the umlaut must reach the key unchanged.
BUSY, SMALL = "o'1-ü", "o2"
DUE = {BUSY: 10_000, SMALL: 100}

# A payment of 13 cents fails at the commit, after its event is written.
FAILING_COMMIT = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'unlucky'; END $$;
CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON payments INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.cents = 13) EXECUTE FUNCTION fail()
"""


@dataclass(frozen=True)
class Call:
    payment: str
    order: str
    cents: int
    traceparent: str = field(default_factory=lambda: f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01")


class Writer:
    """One process of the example."""

    def __init__(self, stage: Stage, command: list[str]) -> None:
        process = stage.spawn_application(command)
        assert process.stdin and process.stdout
        self.calls, self.answers = process.stdin, process.stdout
        self.paid: list[Call] = []

    def send(self, call: Call) -> None:
        self.call = call
        self.calls.write(f"{call.payment}\t{call.order}\t{call.cents}\t{call.traceparent}\n".encode())

    def receive(self) -> str:
        expect(select.select([self.answers], [], [], LIMIT)[0], f"no answer to {self.call} within {LIMIT} s")
        answer = self.answers.readline().decode().strip()
        expect(answer, f"the example crashed at {self.call}")
        if answer == "paid":
            self.paid.append(self.call)
        return answer

    def pay(self, call: Call, wanted: str) -> None:
        self.send(call)
        answer = self.receive()
        expect(answer == wanted, f"{call} was answered {answer!r} instead of {wanted!r}")


def prepare(stage: Stage, emits: bool) -> None:
    """Creates the page's tables, and grants only what the page names."""
    stage.start_publisher(messages=emits)
    stage.sql(block("sql") + FAILING_COMMIT)
    stage.sql(f"GRANT SELECT, INSERT, UPDATE ON orders, payments TO {stage.name}")
    if emits:
        stage.sql(f"GRANT USAGE ON SCHEMA walpost TO {stage.name}; GRANT EXECUTE ON FUNCTION walpost.emit TO {stage.name}")
    else:
        stage.sql(f"GRANT INSERT ON outbox TO {stage.name}")
    for order, due in DUE.items():
        stage.sql("INSERT INTO orders (id, due) VALUES (%s, %s)", order, due)


def call_in_turn(writer: Writer) -> None:
    writer.pay(Call("first", SMALL, 10), "paid")
    writer.pay(Call("first", SMALL, 10), "repeated")
    writer.pay(Call("second", SMALL, 13), "error P0001")
    writer.pay(Call("second", SMALL, 91), "refused")
    writer.pay(Call("second", "unknown", 10), "error 23503")
    # None of the three has kept the payment's id or used a version.
    writer.pay(Call("second", SMALL, 10, traceparent=""), "paid")


@contextmanager
def blocked(stage: Stage, writers: list[Writer], calls: list[Call]) -> Iterator[list[int]]:
    """Locks the calls' order until every writer waits, so that their transactions overlap. Yields their backends."""
    def waiting() -> list[int]:
        return [pid for pid, in stage.sql("SELECT pid FROM pg_stat_activity WHERE usename = %s AND cardinality(pg_blocking_pids(pid)) > 0", stage.name)]

    with psycopg.connect(stage.database.url) as holder:
        holder.execute("SELECT FROM public.orders WHERE id = %s FOR NO KEY UPDATE", [calls[0].order])
        for writer, call in zip(writers, calls, strict=True):
            writer.send(call)
        wait_until("every writer waits for a lock", lambda: len(waiting()) == len(writers))
        yield waiting()


def race(stage: Stage, writers: list[Writer], calls: list[Call], others: str) -> None:
    """One call must be answered `paid`, and the rest `others`."""
    with blocked(stage, writers, calls):
        pass
    answers = sorted(writer.receive() for writer in writers)
    expect(answers == ["paid"] + [others] * (WRITERS - 1), f"the concurrent calls {calls} were answered {answers}")


def call_concurrently(stage: Stage, writers: list[Writer]) -> None:
    race(stage, writers, [Call(f"different-{n}", BUSY, n + 1) for n in range(WRITERS)], "paid")
    race(stage, writers, [Call("same", BUSY, 5) for _ in writers], "repeated")
    race(stage, writers, [Call(f"most-{n}", SMALL, 70) for n in range(WRITERS)], "refused")

    def pay_many(n: int) -> None:
        for cents in range(1, PAYMENTS_OF_A_WRITER + 1):
            writers[n].pay(Call(f"many-{n}-{cents}", BUSY, cents), "error P0001" if cents == 13 else "paid")

    with ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(pay_many, range(WRITERS)))


def lose_connection(stage: Stage, writer: Writer) -> None:
    call = Call("interrupted", BUSY, 7)
    with blocked(stage, [writer], [call]) as [backend]:
        stage.sql("SELECT pg_terminate_backend(%s)", backend)
        answer = writer.receive()
    expect(answer == "error 57P01", f"a call that lost its connection was answered {answer!r}")
    writer.pay(call, "paid")


def compare(stage: Stage, paid: list[Call]) -> None:
    missing = {call.payment: call for call in paid}
    due, versions = dict(DUE), dict.fromkeys(DUE, 0)
    for record in stage.published():
        payload, headers = json.loads(record.value or ""), dict(record.headers)
        call = missing.pop(payload["payment"], None)
        if call is None:
            raise Failure(f"the topic has {payload} twice, or although the call was not answered 'paid'")
        due[call.order] -= call.cents
        versions[call.order] += 1
        wanted = {"aggregate_type": "order", "aggregate_version": str(versions[call.order]), "event_type": "PaymentReceived", "schema_version": "1"}
        if call.traceparent:
            wanted["traceparent"] = call.traceparent
        found = {name: value for name, value in headers.items() if name not in ("event_id", "wal_position")}
        expect(found == {name: value.encode() for name, value in wanted.items()}, f"{call} has the headers {found} instead of {wanted}")
        expect(record.key == call.order.encode(), f"{call} has the key {record.key!r}")
        expect(payload == {"payment": call.payment, "due": due[call.order]}, f"{call} has the payload {payload}, but {due[call.order]} is due")
    expect(not missing, f"the topic lacks {list(missing)}")
    orders = set(stage.sql("SELECT id, due, version FROM orders"))
    expect(orders == {(order, due[order], versions[order]) for order in DUE}, f"the orders are {orders}, but the events say {due} and {versions}")
    expect(sorted(stage.sql("SELECT id FROM payments")) == sorted((call.payment,) for call in paid), "table payments differs from the events")


def prove(stage: Stage, command: list[str], emits: bool) -> int:
    """Returns the number of events."""
    prepare(stage, emits)
    writers = [Writer(stage, command) for _ in range(WRITERS)]
    call_in_turn(writers[0])
    call_concurrently(stage, writers)
    lose_connection(stage, writers[0])
    paid = [call for writer in writers for call in writer.paid]
    compare(stage, paid)
    return len(paid)
