"""Random events pass between walpost and Confluent's serializers, in both directions."""

from confluent_kafka import Producer
from confluent_kafka.serialization import MessageField, SerializationContext

from formats import Format
from harness.checks import LIMIT, expect
from harness.topics import CLIENT
from stage import Stage, Topic, schema_id
from values import Dice, difference, dumps, loads


def contexts(topic: str) -> tuple[SerializationContext, SerializationContext]:
    return SerializationContext(topic, MessageField.KEY), SerializationContext(topic, MessageField.VALUE)


def outbox(kind: Format, more: str = "") -> str:
    return f'[[outbox]]\ntable = "public.outbox"\ntopic = "{{aggregate_type}}"\nformat = "{kind.name}"\n{more}\n'


def prepare_consumer(stage: Stage, topic: Topic, decode: str, registry: str | None = None) -> None:
    """Sets up a consumer whose function stores each event in table `handed`."""
    stage.configure("consume", f"""[[consumer]]
name = "{stage.name}"
topic = "{topic.name}"
from = "earliest"
function = "public.on_event"
decode = "{decode}"
""", registry)
    stage.walpost["consume"].command("init")
    stage.sql("""CREATE TABLE public.handed (id text PRIMARY KEY, key text, payload jsonb);
        CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql
        AS 'INSERT INTO public.handed VALUES ((e).id, (e).key, (e).payload)'""")


def publish(stage: Stage, kind: Format, count: int, seed: int) -> str:
    topic, dice = stage.topic("events"), Dice(seed).attach(stage)
    key_schema, schema = kind.key_schema(), kind.event_schema()
    ids = stage.register(f"{topic.name}-key", key_schema), stage.register(f"{topic.name}-value", schema)
    stage.configure("run", outbox(kind, f'key_format = "{kind.name}"\n{kind.settings}'))
    stage.walpost["run"].command("init", "--create-table")
    events = [(kind.key(n), kind.event(dice)) for n in range(count)]
    stage.insert(topic, [(key.given, dumps(event.given)) for key, event in events])
    stage.start("run")
    stage.wait("all events are published", lambda: len(topic.read()) >= count or stage.dead_letters())
    expect(not stage.dead_letters(), f"events were refused: {stage.dead_letters()[:3]}")

    event_ids = [event_id for event_id, in stage.sql("SELECT event_id::text FROM outbox ORDER BY seq")]
    records = topic.first
    expect(records.keys() == set(event_ids), "the topic has other events than the table")
    read_key, read_value = kind.deserializer(key_schema), kind.deserializer(schema)
    of_key, of_value = contexts(topic.name)
    for event_id, (key, event) in zip(event_ids, events, strict=True):
        record = records[event_id]
        expect((schema_id(record.key), schema_id(record.value)) == ids, "a record has the id of another schema")
        problem = difference([kind.message(key_schema, key.native), kind.message(schema, event.native)],
                             [read_key(record.key, of_key), read_value(record.value, of_value)])
        expect(not problem, f"event {key.given}: {problem}")

    # The indirect reference is enforced too.
    bad = kind.event(dice).given
    field = "customer" if "customer" in bad else "customers"
    wrong = {"name": "", "address": {"zip": True}}
    stage.insert(topic, [(kind.key(count).given, dumps(bad | {field: wrong if field == "customer" else [wrong]}))])
    stage.wait("the bad event is a dead letter", stage.dead_letters)
    error = stage.dead_letters()[0]
    expect(".address.zip: " in error and "version 1" in error, f"the error names no path or no version: {error}")
    expect(len(topic.read()) == count, "the bad event was published")
    stage.explain_repeats(topic)
    return f"{count} keys and values came back equal, and a bad event is a dead letter"


def consume(stage: Stage, kind: Format, count: int, seed: int) -> str:
    topic, dice = stage.topic("events"), Dice(seed).attach(stage)
    key_schema, schema = kind.key_schema(), kind.event_schema()
    # The serializers register the schemas, as in an application.
    write_key, write_value = kind.serializer(key_schema), kind.serializer(schema)
    of_key, of_value = contexts(topic.name)
    events = [(kind.key(n), kind.event(dice)) for n in range(count)]
    producer = Producer(CLIENT)
    for n, (key, event) in enumerate(events):
        producer.produce(topic.name, key=write_key(kind.message(key_schema, key.native), of_key),
                         value=write_value(kind.message(schema, event.native), of_value), headers={"event_id": str(n)})
    expect(producer.flush(LIMIT) == 0, "Kafka did not take the records")

    prepare_consumer(stage, topic, "key-and-value")
    stage.start("consume")

    def failures() -> list[object]:
        return [loads(line) for line, in stage.sql("SELECT to_jsonb(letter)::text FROM walpost.consumer_dead_letter letter LIMIT 1")]

    stage.wait("all events are handled", lambda: stage.sql("SELECT count(*) FROM handed")[0][0] >= count or failures())
    expect(not failures(), f"an event failed: {failures()}")
    for n, found_key, payload in stage.sql("SELECT id::integer, key, payload::text FROM handed"):
        problem = difference([events[n][0].handed, events[n][1].handed], [found_key, loads(payload)])
        expect(not problem, f"event {n}: {problem}")
    return f"the function got {count} keys and values as the right JSON"
