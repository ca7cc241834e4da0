"""Samples of what walpost uses, and the verdict on their growth."""

import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from statistics import median

import psycopg

from harness.checks import expect
from harness.deployment import Deployment

Sample = dict[str, float]
MIB = 2**20
# A level may grow by this share plus this amount. What grows steadily from zero gains 40% from the third quarter to the last.
TOLERANCES = {
    "memory_bytes": (0.05, MIB),
    "descriptors": (0, 2),
    "threads": (0, 1),
    "connections": (0, 1),
    "retained_wal_bytes": (0, 16 * MIB),
    "schema_bytes": (0.15, MIB / 4),
}
# Clean-up may take `keep` (30 s), two minutes and `every` (20 s) for a row. Within that, the table's size depends on the phase of
# two timers, which each restart draws again. So the oldest row is judged by this limit, which a single forgotten row exceeds.
LIMITS = {"run.oldest_row_seconds": 170}
OLDEST_ROW = "SELECT coalesce(extract(epoch FROM now() - min(occurred_at)), 0) FROM outbox"
CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND starts_with(application_name, 'walpost')"
SCHEMA = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relnamespace = 'walpost'::regnamespace AND relkind = 'r'"
WAL = "SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots WHERE database = current_database()"


def anonymous_memory(pid: int) -> int:
    """Returns resident and swapped bytes without the binary's pages, which the kernel drops and reads again at will."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon:", "VmSwap:")))


def take_sample(deployment: Deployment) -> Sample:
    """Publisher and standby count together, because a restart can swap their roles."""
    sample: Sample = defaultdict(float)
    for service in deployment.services:
        # The request is part of the load, and fails unless the process serves its metrics.
        expect(service.answers(), f"{service.name} serves no metrics; see {service.log}")
        sample[f"{service.verb}.memory_bytes"] += anonymous_memory(service.process.pid)
        sample[f"{service.verb}.descriptors"] += len(os.listdir(f"/proc/{service.process.pid}/fd"))
        sample[f"{service.verb}.threads"] += len(os.listdir(f"/proc/{service.process.pid}/task"))
    source, target = deployment.source, deployment.target
    for name, database, query in [
        ("run.connections", source, CONNECTIONS),
        ("run.schema_bytes", source, SCHEMA),
        ("run.retained_wal_bytes", source, WAL),
        ("run.oldest_row_seconds", source, OLDEST_ROW),
        ("consume.connections", target, CONNECTIONS),
        ("consume.schema_bytes", target, SCHEMA),
    ]:
        # The server may be restarting.
        with suppress(psycopg.OperationalError):
            sample[name] = float(database.sql(query)[0][0])
    return sample


def are_level(samples: list[Sample], seconds: int, is_judged: bool) -> bool:
    """Prints each level. Medians ignore the peaks of a restart or a busy moment."""
    passed = True
    for name in sorted(samples[0].keys() - {"second"}):
        third, last = (median([sample[name] for sample in samples if name in sample and sample["second"] * 4 // seconds == quarter] or [0])
                       for quarter in (2, 3))
        if name in LIMITS:
            most: float = LIMITS[name]
        else:
            share, amount = TOLERANCES[name.split(".")[1]]
            most = third * (1 + share) + amount
        # No level is zero, unless it was not measured.
        is_level = third > 0 and 0 < last <= most
        passed &= is_level
        verdict = ("ok" if is_level else "FAILED") if is_judged else ""
        print(f"{verdict:8}{name}: {third:,.0f} in the third quarter, {last:,.0f} in the last (at most {most:,.0f})", flush=True)
    return passed or not is_judged
