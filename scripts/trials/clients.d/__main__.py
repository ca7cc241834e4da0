"""Runs the proof for each client that the arguments name; see scripts/clients."""

import sys

import kafka_move
import rabbitmq_read
from harness.checks import Failure, exit_with


def passes(client: str) -> bool:
    prove = rabbitmq_read.prove if client in ("spring-amqp", "nestjs") else kafka_move.prove
    try:
        print(f"ok      {client}: {prove(client)}", flush=True)
    except Failure as failure:
        print(f"FAILED  {client}: {failure}", flush=True)
        return False
    return True


# A list, so that one failure does not hide the other clients.
exit_with(lambda: all([passes(client) for client in sys.argv[1:]]))  # noqa: C419
