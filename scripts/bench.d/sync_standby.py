"""What it costs that no event is published while its commit waits for a synchronous standby."""

import re
import statistics
from pathlib import Path
from typing import Any

import against
import latency
import pairs
import report
from pairs import Figures, Runs
from publishing import publishing
from standby import synchronous_standby_of

# As the load of the latency benchmark. It also leaves the median time of its commits in a setting of the session.
LOAD = """DO $$ DECLARE start timestamptz := clock_timestamp(); at timestamptz; took float[] := '{{}}'; BEGIN FOR n IN 1..{rows} LOOP
  PERFORM pg_sleep(greatest(0, extract(epoch FROM start - clock_timestamp()) + n / {rate}.0));
  INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
  VALUES ('order', (n % 1000)::text, 'OrderCreated', json_build_object('at', extract(epoch FROM clock_timestamp()), 'pad', repeat('x', {pad})));
  at := clock_timestamp(); COMMIT; took[n] := extract(epoch FROM clock_timestamp() - at); END LOOP;
  PERFORM set_config('bench.commit', percentile_cont(0.5) WITHIN GROUP (ORDER BY t)::text, false) FROM unnest(took) t; END $$"""
STATEMENT = re.compile(rb"^\S+ \S+ \S+ \[\d+\] walpost:\S* LOG:  (?:statement|execute)", re.MULTILINE)
MEDIAN, COMMIT = "to log, p50, ms", "commit, p50, ms"
PLAIN, SYNCHRONOUS = "no synchronous standby", "synchronous standby"


def commit_steadily(bench: Any, seconds: int) -> float:
    """Commits single rows at the chosen rate, and returns the median seconds of a commit."""
    options = bench.options
    with bench.postgres.connect() as connection:
        connection.execute("SET synchronous_commit = on")
        connection.execute(LOAD.format(rows=options.rate * seconds, rate=options.rate, pad=max(1, options.payload - 60)))
        return float(connection.execute("SHOW bench.commit").fetchone()[0])


def steady(bench: Any, who: str) -> Figures:
    """Measures the latency, and counts the publisher's statements in the server's log."""
    rate, seconds = bench.options.rate, bench.options.seconds
    log = Path(bench.postgres.one("SHOW data_directory")).with_name("log")
    with publishing(bench, who) as running:
        # The first second opens the connections, and is not measured.
        commit_steadily(bench, 1)
        latency.wait_for(running.published, rate, 0.05)
        reader = latency.Reader(bench.kafka, running.topic, rate * seconds)
        bench.quiet()
        with log.open("rb") as lines:
            lines.seek(0, 2)
            commit = commit_steadily(bench, seconds)
            statements = len(STATEMENT.findall(lines.read()))
        reader.start()
        reader.wait_for(rate * seconds)
        reader.join(30)
    times = latency.shares(reader.appended)
    return {"statements": statements, MEDIAN: times["p50"] * 1000, "to log, p99, ms": times["p99"] * 1000, COMMIT: commit * 1000}


def backlog(bench: Any, binary: str) -> Figures:
    figures = against.drain_to_kafka(bench, 1, binary)
    return {label: figures[label] for label in ("rows/s", "rows/s, second half")}


def run(bench: Any) -> None:
    builds, results = pairs.builds(bench), bench.result.setdefault("pairs", {})
    bench.postgres.set(fsync="on", log_statement="all")
    with synchronous_standby_of(bench.postgres):
        bench.say("backlog")
        # These runs also warm the broker for the others.
        results[f"backlog, {SYNCHRONOUS}"] = pairs.alternate(bench, list(builds), lambda who: backlog(bench, builds[who]))
        bench.say(SYNCHRONOUS)
        results[SYNCHRONOUS] = pairs.alternate(bench, list(builds), lambda who: steady(bench, who), warm_up=False)
    bench.say(PLAIN)
    results[PLAIN] = pairs.alternate(bench, list(builds), lambda who: steady(bench, who), warm_up=False)


def table(result: dict[str, Any]) -> None:
    pairs.table(result)
    plain: Runs = result["pairs"][PLAIN]
    synchronous: Runs = result["pairs"][SYNCHRONOUS]
    if "earlier" in synchronous:
        rise = statistics.median(ours[MEDIAN] - earlier[MEDIAN] for ours, earlier in zip(synchronous["walpost"], synchronous["earlier"], strict=True))
        wait = report.median(synchronous["walpost"], COMMIT) - report.median(plain["walpost"], COMMIT)
        print(f"With the standby, the median rises by {rise:.2f} ms. A commit waits {wait:.2f} ms for it, which leaves {rise - wait:.2f} ms.")
