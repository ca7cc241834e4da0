"""The troubles, and what must fire for each. Staging returns once the trouble shows in metrics that 0.7.0 has too."""

import secrets
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from harness.checks import wait_until
from harness.database import Database
from harness.deployment import Service
from scene import Scene
from servers import control_kafka
from verdicts import Verdict, fires, pages, passes_quietly, warns

NO_PUBLISHER = 'sum(walpost_role{role="publisher"}) == 0'
NOT_READY = "max(walpost_ready) == 0"
TIME_LEFT = r"is lost in \d+m"
OPEN = "A dead letter .* has been open"
MISSING_TOPIC = r"wait for topic alerts_\w+_missing"
# The seconds for which a server is away at a restart, besides the time that it takes to start.
AWAY = 20


@dataclass(frozen=True)
class Trouble:
    stage: Callable[[Scene], None]
    verdict: Verdict
    postgres: int = 15
    has_consumers: bool = False
    stops_kafka: bool = False


def kill(scene: Scene, services: list[Service]) -> None:
    for service in services:
        service.process.kill()
    scene.prometheus.wait_for(f"count(up == 0) == {len(services)}")


def stop_kafka(scene: Scene) -> None:
    # Before the scene deletes its topic.
    scene.cleanup.callback(control_kafka, "start")
    control_kafka("stop")
    scene.prometheus.wait_for(NOT_READY)


def stop_postgres(scene: Scene) -> None:
    scene.postgres.control("stop")
    scene.prometheus.wait_for(NO_PUBLISHER)


def lose_slot(scene: Scene) -> None:
    def is_lost() -> object:
        for statement in ("INSERT INTO other VALUES ('')", "SELECT pg_switch_wal()", "CHECKPOINT"):
            scene.database.sql(statement)
        return scene.database.sql("SELECT FROM pg_replication_slots WHERE wal_status = 'lost'")

    scene.stop_publishers()
    scene.set("max_slot_wal_keep_size", "1MB")
    wait_until("the slot is lost", is_lost)
    scene.start_publishers()
    scene.prometheus.wait_for('walpost_slot_wal_status{status="lost"} == 1')


def pause(scene: Scene) -> None:
    scene.database.sql("ALTER PUBLICATION walpost DROP TABLE outbox")
    scene.prometheus.wait_for(NO_PUBLISHER)


def request_backfill(scene: Scene) -> None:
    scene.stop_publishers()
    scene.publishers[0].command("uninstall", "--yes")
    scene.insert("old", count=100_000)
    scene.configure_publishers('[delivery]\nin_flight_rows = 100\n[kafka.properties]\n"linger.ms" = 500')
    scene.publishers[0].command("init", "--include-existing")


def slow_backfill(scene: Scene) -> None:
    request_backfill(scene)
    scene.start_publishers()
    scene.prometheus.wait_for("walpost_backfill_rows_sent > 0")
    # The first ranges are small, so only a later rise shows how long a range takes.
    scene.prometheus.wait_for("walpost_backfill_rows_sent > (walpost_backfill_rows_sent offset 10s > 0)")


def block_backfill(scene: Scene) -> None:
    request_backfill(scene)
    session = scene.cleanup.enter_context(closing(Database(scene.postgres.url)))
    session.sql("BEGIN; LOCK TABLE outbox")
    scene.start_publishers()
    scene.prometheus.wait_for("walpost_backfill_rows_sent")


def approach_wal_limit(scene: Scene) -> None:
    # About 50 minutes of this load.
    scene.set("max_slot_wal_keep_size", "320MB")
    scene.other_bytes = 15_000
    pause(scene)
    scene.prometheus.wait_for("walpost_slot_limit_seconds")


def approach_idle_limit(scene: Scene) -> None:
    scene.set("idle_replication_slot_timeout", "55min")
    pause(scene)


def refuse_event(scene: Scene, key: str | None) -> None:
    scene.insert(key, secrets.token_hex(800_000))
    scene.insert(key, count=3)
    scene.prometheus.wait_for('walpost_dead_letters{status="pending"} > 0 and on () walpost_oldest_dead_letter_seconds > 0')


def miss_topic(scene: Scene) -> None:
    scene.written_topics.append(f"{scene.topic}_missing")
    # With the default setup_retry_for, the rows become dead letters only while the trouble is watched.
    scene.prometheus.wait_for('walpost_waiting_rows > 0 and on () (walpost_dead_letters{status="held"} > 20 or walpost_oldest_unpublished_seconds > 20)')


def miss_topic_and_refuse_event(scene: Scene) -> None:
    miss_topic(scene)
    refuse_event(scene, None)


def miss_topic_and_stop_kafka(scene: Scene) -> None:
    miss_topic(scene)
    stop_kafka(scene)
    scene.prometheus.wait_for("walpost_oldest_unpublished_seconds > 20")


def deploy(scene: Scene) -> None:
    for service in scene.standby_first():
        service.stop()
        service.start()
    scene.wait_healthy()


def restart_postgres(scene: Scene) -> None:
    stop_postgres(scene)
    time.sleep(AWAY)
    scene.postgres.control("start")
    scene.wait_healthy()


def restart_kafka(scene: Scene) -> None:
    stop_kafka(scene)
    time.sleep(AWAY)
    control_kafka("start")
    scene.wait_healthy()


def write_only_other_tables(scene: Scene) -> None:
    scene.written_topics = []
    scene.other_bytes = 100_000


def stop_handler(scene: Scene) -> None:
    scene.handler.close()
    scene.prometheus.wait_for("walpost_consumer_ready == 0")


def outrun_consumers(scene: Scene) -> None:
    """The events' times lie ahead, which must not hide their wait."""
    for service in scene.consumers:
        service.stop()
    scene.configure_consumers("rate_limit = 2")
    for service in scene.consumers:
        service.start()
    scene.database.sql("ALTER TABLE outbox ALTER occurred_at SET DEFAULT now() + interval '1 hour'")
    scene.insert(None, count=3000)
    scene.prometheus.wait_for("sum(walpost_consumer_lag_records) > 2000")


def stop_inbox(scene: Scene) -> None:
    scene.inbox.control("stop")
    scene.prometheus.wait_for("walpost_consumer_ready == 0")


TROUBLES = {
    "all-dead": Trouble(lambda scene: kill(scene, scene.publishers), pages("No process .* answers")),
    "one-dead": Trouble(lambda scene: kill(scene, scene.standby_first()[1:]), pages("walpost at .* does not answer")),
    "kafka-down": Trouble(stop_kafka, pages("Kafka"), stops_kafka=True),
    "postgres-down": Trouble(stop_postgres, pages("PostgreSQL")),
    "slot-lost": Trouble(lose_slot, pages("slot .* is lost$")),
    "paused": Trouble(pause, pages("paused")),
    "backfill-stands": Trouble(block_backfill, pages("backfill")),
    "wal-limit": Trouble(approach_wal_limit, pages("paused", TIME_LEFT)),
    "idle-limit": Trouble(approach_idle_limit, pages("paused", TIME_LEFT), postgres=18),
    "refused": Trouble(lambda scene: refuse_event(scene, "large"), warns(OPEN)),
    "refused-keyless": Trouble(lambda scene: refuse_event(scene, None), warns(OPEN)),
    "topic-missing": Trouble(miss_topic, warns(MISSING_TOPIC)),
    "backfill-advances": Trouble(slow_backfill, warns("backfill")),
    "deploy": Trouble(deploy, passes_quietly),
    "postgres-restart": Trouble(restart_postgres, passes_quietly),
    "kafka-restart": Trouble(restart_kafka, passes_quietly, stops_kafka=True),
    "quiet-outbox": Trouble(write_only_other_tables, passes_quietly),
    "consumer-dead": Trouble(lambda scene: kill(scene, scene.consumers), pages("No process of walpost-consumers"), has_consumers=True),
    "handler-down": Trouble(stop_handler, pages("Consumer .* is not ready"), has_consumers=True),
    "inbox-down": Trouble(stop_inbox, pages("Consumer .* is not ready"), has_consumers=True),
    "consumer-slow": Trouble(outrun_consumers, fires("Consumer .* behind", critical=0, warnings=range(1, 2), within=17 * 60), has_consumers=True),
    # A missing topic only warns, so it must not hide a second trouble.
    "topic-and-refused": Trouble(miss_topic_and_refuse_event, fires(MISSING_TOPIC, OPEN, critical=0, warnings=range(2, 4))),
    "topic-and-kafka": Trouble(miss_topic_and_stop_kafka, pages("Kafka"), stops_kafka=True),
}
