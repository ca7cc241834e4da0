"""An application with OpenTelemetry's SDK, its database, a topic or a queue, and walpost's processes."""

import json
import os
import secrets
import socket
import subprocess
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from urllib.parse import quote, urlsplit

from opentelemetry import baggage, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON

from harness.checks import LIMIT, expect, wait_until
from harness.database import new_database
from harness.processes import WORK, Walpost
from harness.topics import new_topics
from servers import TOKEN, Collector, Exported, Handler

FUNCTION = """CREATE FUNCTION public.apply(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$
BEGIN IF (e).payload::text ~ 'refuse' THEN RAISE 'no: %', (e).payload; END IF; END $$"""


@dataclass(frozen=True)
class Event:
    id: str
    headers: dict[str, str]
    context: trace.SpanContext
    # In nanoseconds since 1970.
    inserted_at: int


@contextmanager
def new_queue(name: str) -> Iterator[None]:
    """A queue of RabbitMQ that gets the messages with this routing key from `amq.direct`."""
    api = urlsplit(os.environ["WALPOST_TEST_RABBITMQ_API"])
    headers = {"authorization": f"Basic {b64encode(f'{api.username}:{api.password}'.encode()).decode()}", "content-type": "application/json"}

    def call(method: str, path: str, **body: object) -> None:
        with closing(HTTPConnection(api.hostname or "", api.port, timeout=LIMIT)) as http:
            http.request(method, f"/api/{path}", json.dumps(body), headers)
            status = http.getresponse().status
        expect(status < 300, f"RabbitMQ answered {method} {path} with {status}")

    call("PUT", f"queues/%2F/{name}", durable=True)
    try:
        call("POST", f"bindings/%2F/e/amq.direct/q/{name}", routing_key=name.removesuffix("_function"))
        yield
    finally:
        call("DELETE", f"queues/%2F/{name}")


class Stage:
    """Database, slot, topic and the HTTP consumer all have one random name, so servers can be shared."""

    def __init__(self, broker: str, cleanup: ExitStack) -> None:
        self.broker, self.name = broker, f"tracing_{secrets.token_hex(4)}"
        self.collector, self.handler = Collector(cleanup), Handler(cleanup)
        self.database = cleanup.enter_context(new_database(self.name))
        name, function = self.name, f"{self.name}_function"
        if broker == "kafka":
            cleanup.enter_context(new_topics([name], partitions=1))
            section = f'[kafka]\nbrokers = "{os.environ["KAFKA_BROKERS"]}"'
            sources = [f'topic = "{name}"\nfrom = "earliest"'] * 2
        else:
            cleanup.enter_context(new_queue(name))
            cleanup.enter_context(new_queue(function))
            section = f'[rabbitmq]\nurl = {json.dumps(os.environ["RABBITMQ_URL"])}\nexchange = "amq.direct"\nmax_message_size = "1MiB"'
            sources = [f'queue = "{name}"', f'queue = "{function}"']
        self.config = f"""{section}
[postgres]
url = {json.dumps(self.database.url)}
slot = "{name}"
[tracing]
enabled = true
[dead_letters]
retry_after = [] # A retry comes at a random time, and its span would spoil the counts.
[[outbox]]
table = "public.outbox"
topic = "{{aggregate_type}}"
[[consumer]]
name = "{name}"
{sources[0]}
handler = "http"
url = "{self.handler.url}"
[[consumer]]
name = "{function}"
{sources[1]}
function = "public.apply"
"""
        self.commands = self.walpost("commands")
        self.commands.command("init", "--create-table")
        self.database.sql(FUNCTION)

    def walpost(self, name: str, **variables: str) -> Walpost:
        walpost = Walpost(WORK / self.broker, name)
        walpost.file.write_text(self.config, "utf-8")
        walpost.env |= {"OTEL_EXPORTER_OTLP_ENDPOINT": self.collector.url, "OTEL_EXPORTER_OTLP_HEADERS": f"authorization={quote(TOKEN)}",
                        "OTEL_BSP_SCHEDULE_DELAY": "50"} | variables
        return walpost

    @contextmanager
    def running(self, name: str, *arguments: str, **variables: str) -> Iterator[Walpost]:
        """Runs a process for the length of the block. It must then stop well, and have logged no credential."""
        walpost = self.walpost(name, **variables)
        # Other tests could take a free port before the process starts. This socket keeps it, and lets the process listen there.
        with socket.socket() as reserved:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            walpost.port = reserved.getsockname()[1]
            walpost.env["WALPOST_HTTP__LISTEN"] = f"127.0.0.1:{walpost.port}"
            with walpost.started(*arguments) as process:
                wait_until(f"{name} listens", lambda: answers(walpost, process))
                yield walpost
        expect(process.returncode == 0, f"{name} exited with {process.returncode} at SIGTERM; see {walpost.log}")
        expect("private-token" not in walpost.log.read_text("utf-8"), f"{walpost.log} has the collector's token")

    def emit(self, key: str, text: str = "", topic: str = "", sampled: bool = True) -> Event:
        tracer = TracerProvider(sampler=ALWAYS_ON if sampled else ALWAYS_OFF, shutdown_on_exit=False).get_tracer("shop")
        with tracer.start_as_current_span("place order") as span:
            headers, inserted_at = {"tracestate": "shop=1"}, time.time_ns()
            propagate.inject(headers, baggage.set_baggage("tenant", "a,b"))
            [(event_id,)] = self.database.sql(
                "INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES (%s, %s, 'Placed', %s, %s) RETURNING event_id",
                topic or self.name, f"private-{key}", json.dumps({"private": text}), json.dumps(headers))
        return Event(str(event_id), headers, span.get_span_context(), inserted_at)

    def spans(self, event: Event, consumer: str | None = None) -> list[Exported]:
        """Returns those of the event's trace from this consumer, or from the publisher."""
        of_trace = (one for one in self.collector.spans if int.from_bytes(one.span.trace_id) == event.context.trace_id)
        return [one for one in of_trace if one.attributes.get("messaging.consumer.group.name") == consumer]

    def span(self, event: Event, consumer: str | None = None) -> Exported:
        wait_until(f"event {event.id} has a span of {consumer or 'the publisher'}", lambda: self.spans(event, consumer))
        return self.spans(event, consumer)[0]


def answers(walpost: Walpost, process: subprocess.Popen[bytes]) -> bool:
    expect(process.poll() is None, f"walpost exited with {process.returncode}; see {walpost.log}")
    try:
        return walpost.metric("walpost_build_info") > 0
    except ConnectionError:
        return False
