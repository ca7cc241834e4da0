"""Whether the slot follows delivery while a held key gets events: the time until it passes an event, retained WAL, and repeats.

A slow link to Kafka sets the rate of delivery. In the backlog, each event that arrives is replaced by a new one, which keeps
the lag constant. Rows of another table fill the WAL up to one fixed rate, so all runs write equally much.

Any transaction that is open at a record of running transactions keeps restart_lsn at the record before, 15 s further back.
That includes a write of dead letters. So there are two runs to compare with: in the busy one, a short transaction is always open.
One such record adds 15 s of WAL for 15 s, so a run needs many of them for its mean to repeat.
"""

import bisect
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import report
from confluent_kafka import Consumer, TopicPartition
from proxy import Proxy
from publisher import Walpost
from publishing import TOPIC_SETTINGS
from standby import has_copy, standby_of

HELD_RATE = 100  # Events a second.
# In bytes a second. The link carries about 45 events a second, so the backlog is about four seconds.
LINK_RATE = 100_000
WAL_RATE = 1 << 20
EVENT_BYTES = 2000
BACKLOG_EVENTS = 200
# Far below the backlog, which therefore waits in the WAL.
DELIVERY = "[delivery]\nin_flight_rows = 100\n"

# In seconds. restart_lsn advances only to a record of running transactions, which PostgreSQL writes once in each PERIOD.
PERIOD = 15
# The load goes on this long after each measured phase, so that the slot can pass its last events.
TAIL = 5

INSERT = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES ('order', %s, 'OrderPaid', to_jsonb(repeat('x', %s)), %s)"
FILL = "INSERT INTO other SELECT repeat('x', 1000) FROM generate_series(1, %s::int / 1000)"
SLOT = """SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint, (confirmed_flush_lsn - '0/0')::bigint, (restart_lsn - '0/0')::bigint
  FROM pg_replication_slots WHERE slot_name = 'walpost'"""


class Case(NamedTuple):
    is_held: bool = False
    is_busy: bool = False
    has_standby: bool = False


# The standby comes last, because its physical slot stays.
CASES = {"plain": Case(), "busy": Case(is_busy=True), "held key": Case(is_held=True), "held key, standby": Case(is_held=True, has_standby=True)}


class Sample(NamedTuple):
    at: float
    wal_end: int
    confirmed: int
    restart: int


class Arrival(NamedTuple):
    at: float
    commit: int
    lag: float


class Phase(NamedTuple):
    start: float
    end: float


class Traffic:
    """Writes events, and records their arrivals and the slot's positions. The key of a delivered event is the time of its write."""

    def __init__(self, walpost: Walpost, connection: Any, other: Any, consumer: Consumer, case: Case) -> None:
        self.walpost, self.connection, self.consumer = walpost, connection, consumer
        self.other, self.is_busy = other, case.is_busy
        self.held_rate = HELD_RATE if case.is_held else 0
        self.held = self.written = self.records = 0
        self.samples: list[Sample] = []
        self.arrivals: dict[bytes, Arrival] = {}
        # One session has to keep the rates, whatever the disk does.
        connection.execute("SET synchronous_commit = off; CREATE TABLE other (filler text)")
        if case.is_busy:
            other.execute("BEGIN")
        if case.is_held:
            # Headers must be an object.
            connection.execute(INSERT, ["held", 100, "[1]"])

    def observe(self) -> None:
        record: Any
        for record in self.consumer.consume(1000, 0):
            high, low = dict(record.headers())["wal_position"].split(b":")[0].split(b"/")
            at = record.timestamp()[1] / 1000
            self.arrivals.setdefault(record.key(), Arrival(at, int(high, 16) << 32 | int(low, 16), at - float(record.key())))
            self.records += 1
        positions = self.connection.execute(SLOT).fetchone()
        self.samples.append(Sample(time.time(), *positions))

    def write(self, behind: int) -> None:
        first, last = self.samples[0], self.samples[-1]
        seconds = last.at - first.at
        self.connection.execute(FILL, [int(seconds * WAL_RATE) - (last.wal_end - first.wal_end)])
        while self.held < seconds * self.held_rate:
            self.connection.execute(INSERT, ["held", 100, None])
            self.held += 1
        while self.written < len(self.arrivals) + behind:
            self.connection.execute(INSERT, [str(time.time()), EVENT_BYTES, None])
            self.written += 1
        # A synchronous commit flushes the others, as an application's would.
        self.other.execute(("COMMIT AND CHAIN; " if self.is_busy else "") + "INSERT INTO other VALUES ('')")

    def run_until(self, is_done: Callable[[], bool], behind: int) -> None:
        def step() -> bool:
            self.observe()
            self.write(behind)
            return is_done()

        self.walpost.wait(step, every=1 / HELD_RATE)

    def measure(self, seconds: int, behind: int, warm_up: int) -> Phase:
        start = time.time() + warm_up
        self.run_until(lambda: time.time() > start + seconds + TAIL, behind)
        return Phase(start, start + seconds)

    def waits(self, phase: Phase) -> str:
        """Returns the median and the longest time from an event's arrival in the broker's log until the slot had passed it."""
        waits, bound = [], ""
        for arrival in self.arrived_in(phase):
            index = bisect.bisect_right(self.samples, arrival.commit, key=lambda sample: sample.confirmed)
            if index == len(self.samples):
                index, bound = -1, "over "
            waits.append(self.samples[index].at - arrival.at)
        return f"{statistics.median(waits):.2f} / {bound}{max(waits):.2f}"

    def arrived_in(self, phase: Phase) -> list[Arrival]:
        return [arrival for arrival in self.arrivals.values() if phase.start <= arrival.at < phase.end]

    def levels(self, phase: Phase) -> dict[str, float]:
        samples = [sample for sample in self.samples if phase.start <= sample.at < phase.end]
        # One sample for each tenth of a second, so that a busy moment has its full weight.
        even = {round(sample.at, 1): sample for sample in samples}.values()
        retained = [(sample.wal_end - sample.restart) / 2**20 for sample in even]
        return {
            "lag, s": statistics.mean(arrival.lag for arrival in self.arrived_in(phase)),
            "WAL, MiB/s": (samples[-1].wal_end - samples[0].wal_end) / (samples[-1].at - samples[0].at) / 2**20,
            "slot lag, mean MiB": statistics.mean(sample.wal_end - sample.confirmed for sample in even) / 2**20,
            "retained WAL, mean MiB": statistics.mean(retained),
            "retained WAL, peak MiB": max(retained),
        }

    def restart(self) -> dict[str, int]:
        """Stops the publisher in the backlog, and lets a new one deliver the rest."""
        process: Any = self.walpost.process
        process.terminate()
        deadline = time.monotonic() + 60
        while process.poll() is None and time.monotonic() < deadline:
            self.observe()
            self.write(BACKLOG_EVENTS)
            time.sleep(1 / HELD_RATE)
        code = process.wait(1)
        self.walpost.start()
        # The topic has one partition, so all repeats precede the last event.
        self.run_until(lambda: len(self.arrivals) == self.written, 0)
        return {"exit code at SIGTERM": code, "events sent again": self.records - self.written}


def measure(bench: Any, case: Case) -> dict[str, Any]:
    postgres, kafka, topic = bench.postgres, bench.kafka, bench.new_topic()
    postgres.fresh()
    postgres.set(fsync="on", autovacuum="on")
    kafka.make(topic, TOPIC_SETTINGS)
    source = f'failover_slot = {str(case.has_standby).lower()}\n[[outbox]]\ntable = "public.outbox"'
    walpost = Walpost(bench.work, postgres, kafka, "walpost", topic, {"compression.type": "none"} | bench.properties, more=DELIVERY, source=source)
    with ExitStack() as cleanup:
        standby = cleanup.enter_context(standby_of(postgres)) if case.has_standby else None
        walpost.init()
        bench.quiet()
        walpost.start()
        if standby:
            walpost.wait(lambda: postgres.sql("SELECT pg_log_standby_snapshot()") and has_copy(standby), every=0.5)
        consumer = cleanup.enter_context(closing(Consumer({"bootstrap.servers": kafka.direct, "group.id": topic, "enable.auto.commit": False})))
        consumer.assign([TopicPartition(topic, 0, 0)])
        connection, other = (cleanup.enter_context(postgres.connect()) for _ in range(2))
        traffic = Traffic(walpost, connection, other, consumer, case)
        no_backlog = traffic.measure(10, behind=1, warm_up=2)
        backlog = traffic.measure(bench.options.seconds, behind=BACKLOG_EVENTS, warm_up=PERIOD)
        figures: dict[str, Any] = {
            "until passed, no backlog: median / most s": traffic.waits(no_backlog),
            "until passed, backlog: median / most s": traffic.waits(backlog),
            **traffic.levels(backlog),
            **(traffic.restart() if case.is_held else {}),
        }
        walpost.wait(lambda: postgres.one("SELECT count(*) FROM walpost.dead_letter WHERE status = 'held'") == traffic.held, every=0.2)
        figures["held events"] = traffic.held
        walpost.stop()
    return figures


def run(bench: Any) -> None:
    if int(bench.postgres.one("SHOW server_version_num")) < 170_000:
        raise SystemExit("bench: held-key needs the failover slots of PostgreSQL 17 or later")
    kafka, link = bench.kafka, Proxy()
    port, advertised = (int((kafka.folders[0] / name).read_text()) for name in ("kafka-sasl.port", "proxy.port"))
    kafka.brokers = f"127.0.0.1:{link.route(port, 0, advertised, LINK_RATE)}"
    link.start()
    runs = bench.result["held_key"] = {}
    for name, case in CASES.items():
        bench.say(name)
        runs[name] = measure(bench, case)
        for control in ("plain", "busy") if case.is_held else ():
            runs[name][f"mean retained ÷ {control}"] = runs[name]["retained WAL, mean MiB"] / runs[control]["retained WAL, mean MiB"]
    link.stop()


def table(result: dict[str, Any]) -> None:
    def cell(value: object) -> str:
        return f"{value:.2f}" if isinstance(value, float) else str(value)

    runs = result["held_key"]
    report.text_table(["", *runs], [[label, *(cell(figures.get(label, "–")) for figures in runs.values())] for label in runs["held key"]])
