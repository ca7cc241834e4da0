"""The proofs of scripts/trials/tracing, which says in its environment where the servers are."""

import os
import socket
import time
from contextlib import ExitStack

from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from harness.checks import exit_with, expect, wait_until
from harness.processes import Walpost
from servers import Exported
from stage import Event, Stage


def expect_span(stage: Stage, event: Event, consumer: str | None, code: str = "") -> Exported:
    one = stage.span(event, consumer)
    operation, kind, service = ("process", Span.SPAN_KIND_CONSUMER, "inventory") if consumer else ("send", Span.SPAN_KIND_PRODUCER, "walpost")
    source = consumer if consumer and stage.broker == "rabbitmq" else stage.name
    expected = {"service.name": service, "messaging.system": stage.broker, "messaging.operation.type": operation, "messaging.destination.name": source,
                "messaging.message.id": event.id, "error.type": code or None}
    expect({key: one.attributes.get(key) for key in expected} == expected, f"expected {expected}: {one}")
    span, status = one.span, Status.STATUS_CODE_ERROR if code else Status.STATUS_CODE_UNSET
    expect((span.name, span.kind, span.status.code, span.trace_state) == (f"{operation} {source}", kind, status, "shop=1"), f"event {event.id}: {one}")
    expect(int.from_bytes(span.parent_span_id) == event.context.span_id, f"the parent is not the application's span: {one}")
    expect(event.inserted_at <= span.start_time_unix_nano < span.end_time_unix_nano <= time.time_ns(), f"the times are not the event's: {one}")
    return one


def one_trace(stage: Stage) -> None:
    http, function = stage.name, f"{stage.name}_function"
    # Before the start, so that the function gets them in one batch.
    unsampled, good, refused = stage.emit("a", sampled=False), stage.emit("a"), stage.emit("b", "refuse")
    too_large, held, unmappable = stage.emit("c", "x" * 1_100_000), stage.emit("c"), stage.emit("d", topic="no topic")
    started_at = time.time_ns()
    with stage.running("run", "run"):
        sent = expect_span(stage, good, None).span
        expect(sent.start_time_unix_nano < started_at < sent.end_time_unix_nano, f"the span does not last from commit to acknowledgement: {sent}")
        expect_span(stage, refused, None)

        query = "SELECT id, error_code FROM walpost.dead_letter WHERE event_id = %s"
        wait_until("the dead letters are stored", lambda: all(stage.database.sql(query, event.id) for event in (too_large, held, unmappable)))
        [(letter, code)] = stage.database.sql(query, too_large.id)
        expect_span(stage, too_large, None, code)
        expect(stage.span(unmappable).attributes["error.type"] == "topic_invalid", f"a row without a record has {stage.span(unmappable)}")
        expect(not stage.spans(held), "an event that is only held has a span")
        stage.commands.command("dead-letters", "ignore", str(letter), "--reason", "too large")
        expect_span(stage, held, None)

    with stage.running("consume", "consume", "--all", OTEL_SERVICE_NAME="inventory"):
        call = expect_span(stage, good, http).span
        expect_span(stage, good, function)
        expect_span(stage, refused, http, "422")
        expect_span(stage, refused, function, "P0001")
    _, span, tenant = stage.handler.calls[good.id]
    parent = span and span.parent and (span.parent.trace_id, span.parent.span_id)
    expect(parent == (good.context.trace_id, int.from_bytes(call.span_id)), "the handler's own span is not under that of its call")
    expect(tenant == "a,b", f"the handler's baggage has tenant {tenant}")
    expect(stage.handler.calls[unsampled.id][0] == unsampled.headers["traceparent"], "an unsampled event has another traceparent")
    expect(not any(one.span.status.code for one in stage.spans(good, function)), "an event has failed because of its batch")
    exported = b"".join(stage.collector.bodies)
    expect(unsampled.context.trace_id.to_bytes(16) not in exported, "an unsampled event has a span")
    expect(b"private" not in exported, "a key or a payload was exported")


def lost(walpost: Walpost, reason: str) -> float:
    return walpost.metric("walpost_spans_lost_total", reason)


def publish(stage: Stage, walpost: Walpost, count: int) -> Event:
    events = [stage.emit("e") for _ in range(count)]
    wait_until("the events are published", lambda: walpost.metric("walpost_events_published_total") == count)
    return events[-1]


def failing_collectors(stage: Stage) -> None:
    hour = "3600000"
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{reserved.getsockname()[1]}"
        with stage.running("missing", "run", OTEL_EXPORTER_OTLP_ENDPOINT=url, OTEL_EXPORTER_OTLP_TIMEOUT=hour, OTEL_BSP_MAX_QUEUE_SIZE="2") as walpost:
            publish(stage, walpost, 1)
            wait_until("the span is counted as lost", lambda: lost(walpost, "export_failed") == 1)
            wait_until("the log names the cause", lambda: "refused" in walpost.log.read_text("utf-8"))
            # Now it takes connections and never answers. The stop must not wait for it.
            reserved.listen()
            for _ in range(10):
                stage.emit("e")
            wait_until("all is published", lambda: walpost.metric("walpost_events_published_total") == 11)
            wait_until("the queue overflows", lambda: lost(walpost, "queue_full") >= 6)
    with stage.running("rejected", "run", OTEL_BSP_SCHEDULE_DELAY=hour, OTEL_BSP_MAX_EXPORT_BATCH_SIZE="2") as walpost:
        stage.collector.rejects = True
        last = publish(stage, walpost, 3)
        wait_until("the rejected spans are counted", lambda: lost(walpost, "export_failed") == 2)
        stage.collector.rejects = False
    # Only the stop can have sent it.
    expect_span(stage, last, None)


def main() -> bool:
    # Nothing may go to a collector that the caller's environment names.
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        del os.environ[name]
    runs = {"kafka": [one_trace, failing_collectors]}
    if os.environ.get("WALPOST_TEST_RABBITMQ_API"):
        runs["rabbitmq"] = [one_trace]
    for broker, proofs in runs.items():
        with ExitStack() as cleanup:
            stage = Stage(broker, cleanup)
            for proof in proofs:
                began = time.monotonic()
                proof(stage)
                print(f"ok      {broker}: {proof.__name__.replace('_', ' ')} ({time.monotonic() - began:.0f} s)", flush=True)
    return True


exit_with(main)
