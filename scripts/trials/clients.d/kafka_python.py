"""A relay and a consumer with kafka-python's defaults; see programs.py."""

import sys

from kafka import KafkaConsumer, KafkaProducer  # type: ignore[import-untyped]


def relay(brokers: str, topic: str) -> None:
    producer = KafkaProducer(bootstrap_servers=brokers)
    for line in sys.stdin.buffer:
        event_id, key, value = line.rstrip(b"\n").split(b"\t")
        producer.send(topic, key=key, value=None if value == b"null" else value, headers=[("message-id", event_id)]).get()
    producer.close()


def consume(brokers: str, topic: str) -> None:
    for record in KafkaConsumer(topic, bootstrap_servers=brokers, group_id=topic):
        value = b"null" if record.value is None else record.value
        print(b"\t".join([b"event", dict(record.headers)["message-id"], record.key, value]).decode(), flush=True)


{"relay": relay, "consume": consume}[sys.argv[1]](sys.argv[2], sys.argv[3])
