"""The steps with `auto_recover`, in which nobody types a walpost command after the first promotion."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg

from cluster import LOOP_WAIT
from harness.checks import expect
from harness.database import Database
from harness.load import WRITE
from harness.processes import WORK
from harness.progress import expect_progress
from setups import SLOT, AutoRecover, Synchronous

FLOWS_WITHIN = 15  # Seconds after a promotion.
SWITCHOVERS = 3
RECOVERIES = "SELECT count(*) FROM walpost.audit_log WHERE verb = 'auto-recover'"
HAS_SENT = "SELECT FROM pg_stat_replication JOIN pg_replication_slots ON pid = active_pid WHERE slot_name = %s AND sent_lsn >= %s::pg_lsn"


def write_event(session: Database, key: str) -> str:
    [(event,)] = session.sql(f"{WRITE} RETURNING id", key, "")
    return str(event)


class Run:
    def __init__(self, setup: AutoRecover) -> None:
        self.setup, self.cluster = setup, setup.cluster
        # The ids of the events that have been read from Kafka so far.
        self.published: set[str] = set()
        # The seconds from each promotion until events flowed again.
        self.outages: list[float] = []

    def read_kafka(self) -> set[str]:
        self.published.update(record.header("event_id") for record in self.setup.topic.read())
        return self.published

    def count_alarms(self) -> int:
        return sum(publisher.log.read_text("utf-8").count("may be lost") for publisher in self.setup.publishers)

    def follow_promotion(self, step: str, earlier_alarms: int) -> None:
        """Waits until Kafka has an event that the new primary has committed."""
        setup = self.setup
        self.cluster.wait_for_promotion()
        # The next statement connects to the new primary.
        setup.source.close()
        event = write_event(setup.source, "probe")
        setup.wait("events flow again", lambda: event in self.read_kafka())
        self.outages.append(time.time() - self.cluster.primary.promoted_at())
        expect(setup.source.sql(RECOVERIES) == [(len(self.outages),)], "the audit log does not have one recovery for each promotion")
        said = "says" if self.count_alarms() > earlier_alarms else "does not say"
        print(f"        {step}: events flow {self.outages[-1]:.1f} s after the promotion, and the log {said} `may be lost`", flush=True)

    def rejoin(self, step: str) -> None:
        self.cluster.wait_for_standby()
        self.setup.wait_until_protected()
        expect_progress(self.setup, step)

    def switch_over(self, step: str) -> None:
        alarms = self.count_alarms()
        # The command returns some seconds after the promotion, which the outage must not include.
        with ThreadPoolExecutor(1) as pool:
            switchover = pool.submit(self.cluster.switch_over)
            self.follow_promotion(step, alarms)
            switchover.result()
        self.rejoin(step)
        expect(self.cluster.standby.sql(SLOT, self.setup.name), "the former primary has lost its slot, so the way back shows nothing")

    def crash_after_publishing(self) -> set[str]:
        """Crashes the primary when Kafka has an event that the standby lacks. Returns the ids of all committed events."""
        setup = self.setup
        with self.cluster.replication_frozen(), closing(Database(setup.source.url)) as locker:
            event = write_event(setup.source, "doomed")
            setup.wait("the event is published", lambda: event in self.read_kafka())
            # No event is committed from here on, so those that the failover loses are known.
            locker.sql("BEGIN; LOCK written IN SHARE MODE")
            committed = setup.load.ids()
            self.cluster.primary.crash()
        return committed

    def crash_during_commit(self) -> set[str]:
        """Crashes the primary when walpost has received an event whose commit waits for the standby. Returns that event's id."""
        setup, primary = self.setup, self.cluster.primary
        with closing(Database(setup.source.url)) as writer, ThreadPoolExecutor(1) as pool, self.cluster.replication_frozen():
            writer.sql("BEGIN")
            event = write_event(writer, "doomed")
            pid = writer.connection.info.backend_pid
            commit = pool.submit(writer.sql, "COMMIT")
            primary.wait("has a commit that waits", "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'SyncRep'", pid)
            [(lsn,)] = primary.sql("SELECT pg_current_wal_flush_lsn()")
            primary.wait("has sent that commit to walpost", HAS_SENT, setup.name, lsn)
            # Time for a wrong record to reach Kafka. A correct publisher gives nothing to wait for.
            time.sleep(2 * LOOP_WAIT)
            primary.crash()
            expect(isinstance(commit.exception(), psycopg.OperationalError), "the commit has succeeded without the standby")
        return {event}

    def fail_over(self) -> None:
        setup, alarms = self.setup, self.count_alarms()
        is_synchronous = isinstance(setup, Synchronous)
        written = self.crash_during_commit() if is_synchronous else self.crash_after_publishing()
        self.follow_promotion("failover", alarms)
        lost = written - setup.load.ids()
        expect(lost, "the standby had all transactions, so the failover shows nothing")
        if not is_synchronous:
            setup.load.excuse(lost)
        expect_progress(setup, f"failover, in which PostgreSQL lost {len(lost)} or more rows")

    def judge_kafka(self) -> None:
        load = self.setup.load
        undone = self.read_kafka() - load.ids()
        unexpected = sorted(undone - set(load.excused))
        expect(not unexpected, f"Kafka has {len(unexpected)} events that the last primary lacks, such as {unexpected[:3]}")
        print(f"ok      Kafka has {len(undone)} events that the last primary lacks", flush=True)

    def run(self) -> None:
        setup, commands = self.setup, WORK / "commands.log"
        with setup.load.writing():
            setup.wait_until_protected()
            expect_progress(setup, "start")
            setup.publishers[0].command("check")
            # Otherwise the first outage would include the time to read these records.
            self.read_kafka()
            typed = commands.read_bytes()
            for number in range(1, SWITCHOVERS + 1):
                self.switch_over(f"switchover {number}")
            self.fail_over()
            self.cluster.standby.start()
            self.rejoin("return of the former primary")
        versions = setup.load.versions()
        setup.wait("the committed events are applied", lambda: setup.load.is_applied(versions))
        expect(commands.read_bytes() == typed, f"a walpost command was typed after a promotion; see {commands}")
        expect(not any("walpost recover" in it.log.read_text("utf-8") for it in setup.publishers), "a log asks for `walpost recover`")
        setup.finish()
        self.judge_kafka()
        expect(max(self.outages) <= FLOWS_WITHIN, f"events did not flow within {FLOWS_WITHIN} s of each promotion")
