"""The three paths of dead letters: the broker refuses events, later events of their keys are held, and a replay releases all."""

import time
from typing import Any

import pairs
from pairs import Figures
from publisher import Walpost

# The topic's limit in bytes, before and after the repair. A refused event exceeds the first one even when it is compressed.
TOO_LOW, ENOUGH = 1024, 1 << 20
REFUSED = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', i::text, 'OrderCreated', (SELECT jsonb_agg(md5((i * 100 + k)::text)) FROM generate_series(1, 100) k)
  FROM generate_series(0, {refused} - 1) i"""
HELD = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', (i % {refused})::text, 'OrderPaid', to_jsonb(rpad('', {payload}, md5(i::text))) FROM generate_series(1, {held}) i"""
REPLAY = "SELECT walpost.replay(id) FROM walpost.dead_letter WHERE status IN ('pending', 'dead')"
SECTION = '[dead_letters]\nretry_after = []\nguard = {{ count = {most}, within = "1m" }}\nmax_held_rows = {most}\n'


def rate(bench: Any, walpost: Walpost, statement: str, statuses: list[str], count: int) -> float:
    """Dead letters a second, from the commit of the statement until `count` of them have one of the statuses."""
    bench.quiet()
    with bench.postgres.connect() as connection:
        connection.execute(statement)
        began = time.monotonic()
        query = "SELECT count(*) >= %s FROM walpost.dead_letter WHERE status = ANY (%s)"
        walpost.wait(lambda: connection.execute(query, [count, statuses]).fetchone()[0], every=0.05)
        return count / (time.monotonic() - began)


def measure(bench: Any, binary: str) -> Figures:
    options, kafka, topic = bench.options, bench.kafka, bench.new_topic()
    events = options.refused + options.held
    bench.postgres.fresh()
    walpost = Walpost(bench.work, bench.postgres, kafka, "walpost", topic, bench.properties, more=SECTION.format(most=2 * events), binary=binary)
    walpost.init()
    kafka.make(topic, {"max.message.bytes": str(TOO_LOW)})
    # Each dead letter is committed before the slot advances, so the disk is a part of the cost.
    bench.postgres.set(fsync="on", autovacuum="on")
    walpost.start()
    # One event shows that the publisher is connected to both servers.
    bench.postgres.load(1, 1, 100)
    walpost.wait(lambda: walpost.published() > 0)
    figures = {
        "refused and stored, events/s": rate(bench, walpost, REFUSED.format_map(vars(options)), ["pending", "dead"], options.refused),
        "held, events/s": rate(bench, walpost, HELD.format_map(vars(options)), ["held"], options.held),
    }
    kafka.configure(topic, "max.message.bytes", str(ENOUGH))
    figures["replayed and released, events/s"] = rate(bench, walpost, REPLAY, ["resolved"], events)
    figures["peak MiB"] = walpost.peak() / 2**20
    walpost.stop()
    bench.postgres.set(fsync="off")
    if (arrived := kafka.count(topic)) != events + 1:
        raise SystemExit(f"bench: {events + 1} rows were committed and {arrived} records are in {topic}")
    kafka.drop(topic)
    return figures


def run(bench: Any) -> None:
    builds = pairs.builds(bench)
    bench.result["pairs"] = {"dead letters": pairs.alternate(bench, list(builds), lambda name: measure(bench, builds[name]))}
