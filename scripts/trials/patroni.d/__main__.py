"""The steps of scripts/trials/patroni, whose head is the help."""

import sys
import time
from contextlib import ExitStack, closing

import unattended
from cluster import LOOP_WAIT, Member
from harness.checks import exit_with, expect
from harness.database import Database
from harness.load import WRITE
from harness.progress import HELD_KEY, IS_STORED, expect_progress, key_held
from setups import SETUPS, AutoRecover, Setup

SLOTS = """
SELECT format('%s slot %s: active %s, catalog_xmin %L, restart_lsn %L, confirmed %L; the WAL ends at %s', slot_type, slot_name, active,
  catalog_xmin, restart_lsn, confirmed_flush_lsn, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)
FROM pg_replication_slots ORDER BY slot_name"""


def print_slots(member: Member, when: str) -> None:
    for (line,) in member.sql(SLOTS):
        print(f"        {member.name} {when}: {line}", flush=True)


def follow_promotion(setup: Setup) -> None:
    setup.cluster.wait_for_promotion()
    print_slots(setup.cluster.primary, "after its promotion")
    # The next statement connects to the new primary.
    setup.source.close()


def expect_healthy(setup: Setup, step: str) -> None:
    setup.wait_until_protected()
    expect_progress(setup, step)
    print_slots(setup.cluster.primary, "with a standby")
    setup.publishers[0].command("check")


def rejoin(setup: Setup, step: str) -> None:
    setup.cluster.wait_for_standby()
    setup.adopt_standby()
    expect_healthy(setup, step)


def crash_before_dead_letter(setup: Setup) -> set[str]:
    """Crashes the primary while the standby has a held row, but not its dead letter. Returns the ids of all committed events."""
    source, primary, standby = setup.source, setup.cluster.primary, setup.cluster.standby
    with closing(Database(source.url)) as locker:
        locker.sql("BEGIN; LOCK walpost.dead_letter IN SHARE MODE")
        [(version,)] = source.sql(f"{WRITE} RETURNING version", HELD_KEY, "")
        [(lsn,)] = source.sql("SELECT pg_current_wal_lsn()")
        standby.wait("has the row", "SELECT WHERE pg_last_wal_replay_lsn() >= %s::pg_lsn", lsn)
        primary.wait("has the standby's reply", "SELECT FROM pg_replication_slots WHERE slot_name = %s AND restart_lsn >= %s::pg_lsn", standby.name, lsn)
        with setup.cluster.replication_frozen():
            locker.sql("ROLLBACK")
            setup.wait("the row has its dead letter", lambda: source.sql(IS_STORED, HELD_KEY, version))
            # No event is committed from here on, so those that the failover loses are known.
            locker.sql("BEGIN; LOCK written IN SHARE MODE")
            committed = setup.load.ids()
            # Time for a wrong confirmation to reach the copy. A correct publisher gives nothing to wait for.
            time.sleep(5 * LOOP_WAIT)
            setup.publishers[0].command("status", codes=(0, 1))
            for member in (primary, standby):
                print_slots(member, "before the crash")
            with closing(Database(source.url.replace("attrs=primary", "attrs=standby"))) as copy:
                expect(not copy.sql(IS_STORED, HELD_KEY, version), "the standby has received the dead letter")
            primary.crash()
    return committed


def fail_over(setup: Setup) -> None:
    committed = crash_before_dead_letter(setup)
    follow_promotion(setup)
    lost = committed - setup.load.ids()
    setup.load.excuse(lost)
    setup.do_without_standby()
    expect_progress(setup, f"failover, in which PostgreSQL lost {len(lost)} rows", setup.alone_within)
    print_slots(setup.cluster.primary, "alone")


def run_with_copied_slot(setup: Setup) -> None:
    with setup.load.writing(), key_held(setup):
        expect_healthy(setup, "start")
        setup.cluster.switch_over()
        follow_promotion(setup)
        rejoin(setup, "switchover")
        fail_over(setup)
        setup.cluster.standby.start()
        rejoin(setup, "return of the former primary")
    setup.finish()


def main() -> bool:
    for name in sys.argv[1:]:
        print(f"== {name}", flush=True)
        with ExitStack() as cleanup:
            setup = SETUPS[name](cleanup)
            if isinstance(setup, AutoRecover):
                unattended.Run(setup).run()
            else:
                run_with_copied_slot(setup)
    return True


exit_with(main)
