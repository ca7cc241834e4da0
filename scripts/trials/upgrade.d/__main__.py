"""The steps of scripts/trials/upgrade, whose head is the help."""

import copy
import re
import secrets
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType  # type: ignore[attr-defined]

from dump import dumping
from harness.checks import LIMIT, exit_with, expect, wait_until
from harness.database import Database
from harness.deployment import Deployment, Service
from harness.load import WRITE
from harness.processes import BINARY, free_port
from harness.topics import CLIENT
from receiver import receiving

OLD, NEW = sys.argv[1], BINARY
IS_EXACTLY_ONCE = sys.argv[2] == "exactly-once"
IS_HTTP = sys.argv[3] == "http"
HAS_DUMP = sys.argv[4] == "dump"
# Two of the load's keys: Kafka refuses an event of the first, and the consumer's handler those of the second.
HELD = TOO_LARGE, REFUSED = "0", "1"
# No automatic retry, so that the dead letters wait for their replay.
SETTINGS = "[dead_letters]\nretry_after = []"
WRONG_SCHEMA, TIMED_OUT = 2, 6  # Exit codes.


class HttpDeployment(Deployment):
    def open_handler(self, cleanup: ExitStack) -> str:
        return f'handler = "http"\nurl = "{cleanup.enter_context(receiving(self.target.url))}"'


def beside(service: Service, binary: str) -> Service:
    """Returns the service's configuration with this binary, for commands."""
    other = copy.copy(service)
    other.binary = binary
    return other


def expect_work(deployment: Deployment, step: str) -> None:
    """Waits until events flow, and each consumer has applied some."""
    def applied() -> list[float]:
        return [consumer.metric("walpost_consumer_events_total", '"applied"') for consumer in deployment.consumers]

    before = applied()
    deployment.wait("each consumer applies events", lambda: all(now > then for now, then in zip(applied(), before)))
    deployment.expect_flow(but=HELD)
    ages = ["old" if service.binary == OLD else "new" for service in (*deployment.roles(), *deployment.consumers)]
    print("ok      {}: {} publisher, {} standby, {} and {} consumer".format(step, *ages), flush=True)


def limit_records(deployment: Deployment, size: int) -> None:
    admin, entry = AdminClient(CLIENT), ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
    topic = ConfigResource(ResourceType.TOPIC, deployment.name, incremental_configs=[entry])
    admin.incremental_alter_configs([topic])[topic].result(LIMIT)
    deployment.wait("the topic has its limit", lambda: admin.describe_configs([topic])[topic].result(LIMIT)[entry.name].value == entry.value)


@contextmanager
def keys_held(deployment: Deployment) -> Iterator[None]:
    """A dead letter of the publisher and one of the consumer hold their keys during the block, and are replayed after it."""
    source, target = deployment.source, deployment.target
    limit_records(deployment, 200_000)
    target.sql("INSERT INTO refused VALUES (%s)", REFUSED)
    # Random, so that it is too large after compression too.
    source.sql(WRITE, TOO_LARGE, secrets.token_hex(300_000))
    for key in HELD * 3:
        source.sql(WRITE, key, "")
    deployment.wait("two events wait behind each dead letter", lambda: [letter[2] for letter in deployment.dead_letters()].count("held") == 4)
    before = deployment.dead_letters()
    yield
    expect(deployment.dead_letters() == before, f"the dead letters changed from {before} to {deployment.dead_letters()}")
    limit_records(deployment, 1_000_000)
    target.sql("DELETE FROM refused")
    deployment.publishers[0].command("dead-letters", "replay", "--all")
    deployment.consumers[0].command("dead-letters", "--consumer", deployment.name, "replay", "--all")
    deployment.wait("the dead letters are resolved", lambda: not deployment.dead_letters())
    deployment.expect_flow()
    print("ok      the other binary's dead letters were replayed, and their keys followed", flush=True)


def roll(deployment: Deployment, binary: str, step: str) -> None:
    """Restarts each process with this binary, the standby before the publisher."""
    for pair in zip(reversed(deployment.roles()), deployment.consumers, strict=True):
        for service in pair:
            service.stop()
            service.binary = binary
            service.start()
        expect_work(deployment, step)


def kill_into(deployment: Deployment, binary: str) -> None:
    """Kills the publisher, so that a standby with this binary has to skip what the other's receipts name."""
    publisher, standby = deployment.roles()
    standby.stop()
    standby.binary = binary
    standby.start()
    deployment.wait("the standby waits", lambda: standby.has_role("standby"))
    logged = len(standby.log.read_text())
    # The lock keeps the publisher from recording its position, and so from confirming what it publishes meanwhile.
    with closing(Database(deployment.source.url)) as session:
        session.sql("BEGIN")
        session.sql("SELECT FROM walpost.slot FOR UPDATE")
        published = publisher.metric("walpost_events_published_total")
        deployment.wait("more events are published", lambda: publisher.metric("walpost_events_published_total") > published + 20)
        publisher.process.kill()
        publisher.process.wait()
    wait_until("the standby takes over", lambda: standby.has_role("publisher"))
    log = standby.log.read_text()[logged:]
    skipped = re.search(r"receipts read.* skipped=([1-9][0-9]*)", log)
    expect(skipped and "may arrive twice" not in log, f"the standby did not use the receipts; see {standby.log}")
    publisher.start()
    expect_work(deployment, f"kill, with {skipped and skipped[1]} events skipped")


def try_init_beside_dump(deployment: Deployment, new: Service, database: Database) -> None:
    """A migration that alters a table cannot end before the dump does. It must not hold up the events."""
    with dumping(database), ThreadPoolExecutor() as pool:
        init = pool.submit(new.command, "init", "--timeout", "40s", codes=(0, TIMED_OUT))
        longest = 0.0
        while not init.done():
            began = time.monotonic()
            deployment.expect_flow(but=HELD)
            longest = max(longest, time.monotonic() - began)
        # Two seconds of that go into committing the events.
        expect(longest < 10, f"events took {longest:.1f} s beside init")
        print(f"ok      init for {new.verb} beside a dump exited with {init.result().returncode}, and events took at most {longest:.1f} s", flush=True)


def migrate(deployment: Deployment) -> None:
    sides = [(beside(deployment.publishers[0], NEW), deployment.source), (beside(deployment.consumers[0], NEW), deployment.target)]
    is_refused = sides[0][0].command("status", codes=(0, WRONG_SCHEMA)).returncode != 0
    # Both databases have the same version.
    for new, _ in sides if is_refused else []:
        new.env = new.env | {"WALPOST_HTTP__LISTEN": f"127.0.0.1:{free_port()}"}
        expect("walpost init" in new.command(new.verb, codes=(WRONG_SCHEMA,)).stderr, f"the new {new.verb} does not ask for walpost init")
    roll(deployment, OLD, "back before the migration")
    for new, database in sides:
        [(before,)] = database.sql("SELECT version FROM walpost.meta")
        if HAS_DUMP:
            try_init_beside_dump(deployment, new, database)
        new.command("init")
        [(after,)] = database.sql("SELECT version FROM walpost.meta")
        expect(is_refused == (after > before), f"the exit code of status before init does not fit schema versions {before} and {after}")
        expect_work(deployment, f"init for {new.verb}, from schema version {before} to {after}")


def main() -> bool:
    with ExitStack() as cleanup:
        deploy = HttpDeployment if IS_HTTP else Deployment
        deployment = deploy(cleanup, OLD, 2, SETTINGS, SETTINGS, is_exactly_once=IS_EXACTLY_ONCE)
        with deployment.load.writing(), ExitStack() as dumps:
            expect_work(deployment, "start")
            with keys_held(deployment):
                migrate(deployment)
                for database in (deployment.source, deployment.target) if HAS_DUMP else ():
                    dumps.enter_context(dumping(database))
                if IS_EXACTLY_ONCE:
                    kill_into(deployment, NEW)
                roll(deployment, NEW, "upgrade")
            with keys_held(deployment):
                if IS_EXACTLY_ONCE:
                    kill_into(deployment, OLD)
                roll(deployment, OLD, "back after the migration")
                # The way back needs no init, but a deployment may run it at each start.
                deployment.publishers[0].command("init")
                deployment.consumers[0].command("init")
            roll(deployment, NEW, "upgrade again")
        deployment.finish()
    return True


exit_with(main)
