"""The run of scripts/trials/soak, whose head is the help."""

import argparse
import itertools
import json
import signal
import time
from contextlib import ExitStack
from pathlib import Path

from harness.checks import LIMIT, exit_with, expect
from harness.deployment import Deployment
from harness.load import RATE
from harness.processes import BINARY, WORK, running
from harness.progress import expect_progress, expect_slot_passes, key_held
from levels import Sample, are_level, take_sample

# In seconds.
SAMPLE_EVERY = 5
SHORTEST_JUDGED = 1800


def warm_up(deployment: Deployment) -> None:
    """Lets both publishers publish. Otherwise a late first takeover would look like growing memory."""
    expect_progress(deployment, "held key")
    active, standby = deployment.roles()
    active.process.send_signal(signal.SIGSTOP)
    try:
        deployment.wait("the standby has taken over", lambda: standby.has_role("publisher"))
    finally:
        active.process.send_signal(signal.SIGCONT)
    expect_progress(deployment, "held key, after a takeover")


def soak(deployment: Deployment, seconds: int, restart_every: int) -> list[Sample]:
    samples: list[Sample] = []
    began, servers, due = time.monotonic(), itertools.cycle(["PostgreSQL", "Kafka"]), restart_every

    def now() -> int:
        return int(time.monotonic() - began)

    def watch() -> None:
        time.sleep(SAMPLE_EVERY)
        samples.append({"second": now(), **take_sample(deployment)})
        with (WORK / "samples.jsonl").open("a") as file:
            print(json.dumps(samples[-1]), file=file)

    while now() < seconds:
        if now() >= due:
            server, stopped = next(servers), now()
            with running([str(Path(__file__).with_name("restart")), server], WORK / "restarts.log") as restart:
                while restart.poll() is None and now() < stopped + LIMIT:
                    watch()
            expect(restart.returncode == 0, f"{server} did not restart; see restarts.log")
            # These sessions may have ended with the server. The next statement connects again.
            deployment.source.close()
            deployment.target.close()
            deployment.expect_flow()
            print(f"ok      {server} restarted at {stopped} s; new events were applied by {now()} s", flush=True)
            due += restart_every
        expect_slot_passes(deployment)
        watch()
    return samples


def main() -> bool:
    parser = argparse.ArgumentParser("scripts/trials/soak", add_help=False)
    parser.add_argument("--seconds", type=int, default=3600)
    parser.add_argument("--restart-every", type=int, default=300)
    parser.add_argument("--exactly-once", action="store_true")
    options = parser.parse_args()
    if options.seconds < 60 or options.restart_every < 1:
        parser.error("--seconds is at least 60, and --restart-every at least 1")
    # Short enough to level off in the first half. The inbox must outlast a restart, or repeats become dead letters.
    keep = f'keep = "{max(120, options.seconds // 12)}s"'
    with ExitStack() as cleanup:
        deployment = Deployment(cleanup, BINARY, 1, '[cleanup]\nmode = "delete"\nevery = "20s"\nkeep = "30s"', keep,
                                is_exactly_once=options.exactly_once)
        with deployment.load.writing():
            # Only at the start, because the dead letters of a held key grow without a level.
            with key_held(deployment):
                warm_up(deployment)
            samples = soak(deployment, options.seconds, options.restart_every)
        is_judged = options.seconds >= SHORTEST_JUDGED
        if not is_judged:
            print(f"NOT JUDGED: the levels, in a run of less than {SHORTEST_JUDGED} s")
        passed = are_level(samples, options.seconds, is_judged)
        expect(deployment.finish() >= options.seconds * RATE / 2, f"the writers reached less than half of {RATE} events a second")
    return passed


exit_with(main)
