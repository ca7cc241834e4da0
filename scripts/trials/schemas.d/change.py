"""A subject gets a compatible version, an incompatible one and a repair, while an application writes."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

from exchange import contexts, outbox
from formats import Format
from harness.checks import expect
from stage import Stage, Topic, schema_id

KEYS = 10


class Application:
    """Commits an event for each key 20 times a second. Field `n` counts the commits."""

    def __init__(self, stage: Stage, topic: Topic) -> None:
        self.stage, self.topic, self.commits = stage, topic, 0
        self.fields: dict[str, str] = {}
        self.stopped = threading.Event()

    def run(self) -> None:
        while not self.stopped.wait(0.05):
            self.stage.insert(self.topic, [(str(key), json.dumps({"n": self.commits} | self.fields)) for key in range(KEYS)])
            self.commits += 1


def prove(stage: Stage, kind: Format) -> str:
    topic = stage.topic("events")
    subject = f"{topic.name}-value"
    first = kind.small_schema({"n": "long"})
    compatible = kind.small_schema({"n": "long", "note": "string"})
    incompatible = kind.small_schema({"n": "boolean", "note": "string"})
    repaired = kind.small_schema({"n": "long", "note": "string", "more": "string"})
    schemas = {stage.register(subject, first): first}
    # No automatic retry, so that it is the replay that sends the dead letters.
    stage.configure("run", outbox(kind, "[dead_letters]\nretry_after = []"))
    stage.walpost["run"].command("init", "--create-table")
    stage.start("run")

    def published() -> int:
        """Counts the records of the newest schema that fits."""
        return sum(schema_id(record.value) == max(schemas) for record in topic.read())

    def keys_failed() -> int:
        return int(stage.sql("SELECT count(DISTINCT key) FROM walpost.dead_letter WHERE error_code = 'schema_mismatch'")[0][0])

    application = Application(stage, topic)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(application.run)
        try:
            stage.wait("version 1 is published", lambda: published() >= 200)
            # The application uses the new field at once, before walpost's next lookup is due.
            schemas[stage.register(subject, compatible)] = compatible
            application.fields = {"note": "new"}
            stage.wait("version 2 is published", lambda: published() >= 200 or stage.dead_letters())
            expect(not stage.dead_letters(), f"the compatible version made dead letters: {stage.dead_letters()[:1]}")

            stage.register(subject, incompatible)
            stage.wait("each key has a dead letter", lambda: keys_failed() == KEYS)
            errors = stage.dead_letters()
            expect(all("version 3" in error and "$.n: " in error for error in errors), f"an error names no version or no path: {errors}")
            held_from = application.commits
            stage.wait("events have piled up behind them", lambda: application.commits > held_from + 20 or writing.done())

            schemas[stage.register(subject, repaired)] = repaired
            stage.walpost["run"].command("dead-letters", "replay", "--all")
            stage.wait("version 4 is published", lambda: published() >= 500)
        finally:
            application.stopped.set()
        writing.result()

    count = application.commits * KEYS
    stage.wait("all events are published", lambda: len(topic.read()) >= count)
    stage.wait("all dead letters are resolved", lambda: not stage.sql("SELECT FROM walpost.dead_letter WHERE status <> 'resolved'"))
    readers = {written_with: kind.deserializer(schema) for written_with, schema in schemas.items()}
    numbers: dict[bytes | None, list[int]] = {str(key).encode(): [] for key in range(KEYS)}
    for record in topic.read():
        written_with = schema_id(record.value)
        expect(written_with in readers, "an event was published with the version that it does not fit")
        numbers[record.key].append(kind.number(readers[written_with](record.value, contexts(topic.name)[1])))
    for key, found in numbers.items():
        expect(found == list(range(application.commits)), f"key {key!r} has its events not once and in order: {found}")
    stage.explain_repeats(topic)
    waited = stage.sql("SELECT count(*) FROM walpost.dead_letter")[0][0]
    return f"{count} events arrived once and in order under three versions, {waited} of them as dead letters"
