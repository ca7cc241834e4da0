"""One large UPDATE of a table that is not published, beside steady events: before and after the advice of `walpost check`."""

import json
import subprocess
import threading
import time
from typing import Any

import latency
import pairs
from publishing import publishing

SETUP = "CREATE TABLE accounts AS SELECT i AS id, 0 AS balance, repeat(' ', 84) AS filler FROM generate_series(1, {rows}) i"
JOB = "UPDATE accounts SET balance = balance + 1"
EVENT = """INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
VALUES ('order', %s, 'OrderCreated', json_build_object('at', extract(epoch FROM clock_timestamp())))"""
EVENTS_PER_SECOND = 100
SPILLED = "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = 'walpost'"


class Application(threading.Thread):
    """Commits events at a steady rate until it is stopped."""

    def __init__(self, postgres: Any) -> None:
        super().__init__(daemon=True)
        self.postgres = postgres
        self.events = 0
        self.stopped = threading.Event()

    def run(self) -> None:
        start = time.monotonic()
        with self.postgres.connect() as connection:
            while not self.stopped.wait(max(0.0, start + self.events / EVENTS_PER_SECOND - time.monotonic())):
                connection.execute(EVENT, [str(self.events % 1000)])
                self.events += 1


def catch_up(bench: Any, walpost: Any) -> None:
    end = bench.postgres.end()
    bench.postgres.sql("CHECKPOINT")
    walpost.wait(lambda: bench.postgres.reached(walpost.slot, end), every=0.5)


def measure(bench: Any, walpost: Any, topic: str) -> pairs.Figures:
    postgres = bench.postgres
    postgres.sql("VACUUM accounts")
    catch_up(bench, walpost)
    bench.quiet()
    spilled = postgres.one(SPILLED)
    published = bench.kafka.count(topic)
    reader = latency.Reader(bench.kafka, topic, 0)
    application = Application(postgres)
    application.start()
    start = time.monotonic()
    postgres.sql(JOB)
    seconds = time.monotonic() - start
    # The first event behind the job's commit waits longest.
    time.sleep(1)
    application.stopped.set()
    application.join()
    latency.wait_for(lambda: bench.kafka.count(topic), published + application.events, 0.25)
    reader.rows = application.events
    reader.run()
    return {"longest wait, s": max(reader.appended), "the job, s": seconds, "spilled MiB": (postgres.one(SPILLED) - spilled) / 2**20}


def advice(walpost: Any) -> list[str]:
    """Returns the statements that `walpost check` prints for the spill."""
    printed = subprocess.run([walpost.binary, "--config", walpost.config, "check", "--json"], capture_output=True, text=True, check=False)
    steps = [step for finding in json.loads(printed.stdout) if finding["id"] == "slot.spill" for step in finding.get("steps", [])]
    if not steps:
        raise SystemExit("bench: `walpost check` has no advice on this batch job; change --batch-job")
    return [step["sql"] for step in steps if "sql" in step]


def run(bench: Any) -> pairs.Runs:
    """Each pair runs the job at the server's default, follows the advice, and runs it again."""
    postgres = bench.postgres
    runs: pairs.Runs = {"walpost": [], "before the advice": []}
    for _ in range(bench.options.runs):
        with publishing(bench, "walpost") as running:
            walpost, topic = running.walpost, running.topic
            postgres.sql(SETUP.format(rows=bench.options.batch_job))
            catch_up(bench, walpost)
            postgres.sql("SELECT pg_stat_reset_replication_slot('walpost')")
            runs["before the advice"].append(measure(bench, walpost, topic))
            try:
                for statement in advice(walpost):
                    bench.say(f"  {statement}")
                    postgres.sql(statement)
                # A new walsender would read the first job again until the slot has released its WAL.
                end = postgres.end()
                while not postgres.one("SELECT restart_lsn >= %s::pg_lsn FROM pg_replication_slots WHERE slot_name = 'walpost'", end):
                    postgres.sql("SELECT pg_current_xact_id()")
                    catch_up(bench, walpost)
                walpost.stop()
                walpost.start()
                runs["walpost"].append(measure(bench, walpost, topic))
            finally:
                postgres.sql("ALTER ROLE CURRENT_USER RESET logical_decoding_work_mem")
        bench.say("  " + " | ".join(f"{name}: {pairs.describe(figures[-1])}" for name, figures in runs.items()))
    return runs
