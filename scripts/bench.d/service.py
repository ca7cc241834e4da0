"""What a backlog takes from an HTTP handler's service, and what the consumer's restraint costs. All settings are defaults."""

import contextlib
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import consume
import consumer_memory
import web_servers
from confluent_kafka import Producer
from pairs import Figures
from slow_backlog import Service

PARTITIONS = 48
# The first events only show that the consumer has its partitions.
BURSTS = [30, 300, 1500]
QUICK_EVENTS = 4000
SLOW_SECONDS = 300


def settled(bench: Any) -> int:
    return int(bench.postgres.one("SELECT count(*) FROM walpost.inbox"))


def wait_for(bench: Any, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + 300
    while not is_done():
        if time.monotonic() > deadline:
            raise SystemExit(f"bench: the consumer has settled only {settled(bench):,} events; the logs are in {bench.work}")
        time.sleep(0.1)


def wait_settled(bench: Any, events: int) -> None:
    wait_for(bench, lambda: settled(bench) >= events)


@contextlib.contextmanager
def consuming(bench: Any, binary: str, topic: str, url: str, processes: int = 1) -> Iterator[None]:
    section = f"[[consumer]]\nname = '{bench.new_topic()}'\ntopic = '{topic}'\nfrom = 'earliest'\nhandler = 'http'\nurl = '{url}'"
    command = [*consumer_memory.configure(bench, binary, section), "consume"]
    with contextlib.ExitStack() as stack:
        members = [stack.enter_context(consume.running(command, bench.work / f"service-{number}.log")) for number in range(processes)]
        yield
        for member in members:
            if member.poll() is not None:
                raise SystemExit(f"bench: a consumer has exited with code {member.returncode}; the logs are in {bench.work}")
            # A stop would wait for the service's queue.
            member.kill()


def waits(bench: Any, topic: str, binary: str, processes: int) -> Figures:
    """In the second half, another caller comes once a second, whether or not the earlier ones were answered."""
    half = max(1, bench.options.seconds // 2)
    with web_servers.gunicorn(bench.work, 0.1) as (port, _), consuming(bench, binary, topic, f"http://127.0.0.1:{port}/", processes):
        wait_settled(bench, 1)
        time.sleep(half)
        before = settled(bench)
        calls = []
        with ThreadPoolExecutor(half) as callers:
            for _second in range(half):
                calls.append(callers.submit(web_servers.time_get, port))
                time.sleep(1)
            events = settled(bench) - before
        times = [call.result() for call in calls]
    return {"other callers' median wait, s": statistics.median(times), "their longest wait, s": max(times), "events/s": events / half}


def useful_work(bench: Any, topic: str, binary: str) -> Figures:
    half = bench.options.seconds / 2
    with web_servers.gunicorn(bench.work, 0.25) as (port, tally), consuming(bench, binary, topic, f"http://127.0.0.1:{port}/"):
        wait_settled(bench, 1)
        time.sleep(half)
        settled_before = settled(bench)
        worked_before = tally.stat().st_size
        time.sleep(half)
        events = settled(bench) - settled_before
        worked = tally.stat().st_size - worked_before
    return {"events settled ÷ requests worked on": events / max(1, worked), "events/s": events / half}


def bursts(bench: Any, binary: str) -> Figures:
    with (
        consumer_memory.backlog(bench, 1, PARTITIONS, []) as (topic,),
        web_servers.gunicorn(bench.work, 0.1) as (upstream, _),
        web_servers.nginx(bench.work, upstream, most=100) as (port, statuses),
        consuming(bench, binary, topic, f"http://127.0.0.1:{port}/"),
    ):
        producer = Producer({"bootstrap.servers": bench.kafka.direct, "linger.ms": 100})
        sent = 0
        for events in BURSTS:
            for number in range(sent, sent + events):
                producer.produce(topic, "{}", str(number), headers={"event_id": str(number)})
            producer.flush()
            sent += events
            wait_settled(bench, sent)
    return {
        "dead letters": bench.postgres.one("SELECT count(*) FROM walpost.consumer_dead_letter"),
        "refused requests": statuses.read_text().split().count("503"),
    }


def quick_rate(bench: Any, topic: str, binary: str) -> Figures:
    service = Service(0.002)
    with consuming(bench, binary, topic, service.url):
        wait_for(bench, lambda: len(service.applied) == PARTITIONS * QUICK_EVENTS)
    return {"events/s": len(service.applied) / (max(service.answered_at.values()) - service.began)}


def slow_rate(bench: Any, topic: str, binary: str) -> Figures:
    service = Service(5)
    with consuming(bench, binary, topic, service.url):
        wait_for(bench, lambda: service.began)
        time.sleep(SLOW_SECONDS)
        return {"events/s": settled(bench) / SLOW_SECONDS}


def run(bench: Any) -> None:
    bench.result["pairs"] = {}
    # Events for each partition. gunicorn answers less than one a second for each, so no backlog ends.
    lasting = 2 * bench.options.seconds + 100
    backlogs: list[tuple[str, str, int, int, Callable[[Any, str, str], Figures]]] = [
        ("waits", "four workers of 0.1 s, one process", PARTITIONS, lasting, partial(waits, processes=1)),
        ("waits", "four workers of 0.1 s, three processes", PARTITIONS, lasting, partial(waits, processes=3)),
        ("work", "four workers of 0.25 s", PARTITIONS, lasting, useful_work),
        ("work", "four workers of 0.25 s, 240 partitions", 240, lasting, useful_work),
        ("quick", "a service of 2 ms without a limit", PARTITIONS, QUICK_EVENTS, quick_rate),
        ("slow", "a service of 5 s without a limit", PARTITIONS, 4 * SLOW_SECONDS, slow_rate),
    ]
    for part, title, partitions, events, measure in backlogs:
        if part in bench.options.parts:
            with consumer_memory.backlog(bench, 1, partitions, ["{}"] * events) as (topic,):
                consumer_memory.compare(bench, title, partial(measure, bench, topic))
    if "bursts" in bench.options.parts:
        consumer_memory.compare(bench, "bursts behind nginx with limit_conn 100", partial(bursts, bench))
