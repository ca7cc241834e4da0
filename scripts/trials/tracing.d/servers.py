"""An OTLP collector, and an HTTP handler that continues traces with OpenTelemetry's SDK. Both listen on loopback."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from opentelemetry import baggage, propagate
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest, ExportTraceServiceResponse
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.sampling import DEFAULT_ON
from opentelemetry.trace import SpanKind

TOKEN = "Bearer private-token"


def serve(cleanup: ExitStack, answer: Callable[[str, Message, bytes], tuple[int, bytes]]) -> str:
    """Returns the URL of a server that answers each POST by its path, headers and body."""

    class Requests(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            status, body = answer(self.path, self.headers, self.rfile.read(int(self.headers["content-length"])))
            self.send_response(status)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Requests))
    Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    cleanup.callback(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


@dataclass(frozen=True)
class Exported:
    span: Span
    # Those of the span and of its resource.
    attributes: dict[str, str | int]


class Collector:
    def __init__(self, cleanup: ExitStack) -> None:
        self.bodies: list[bytes] = []
        self.spans: list[Exported] = []
        self.rejects = False
        self.url = serve(cleanup, self.answer)

    def answer(self, path: str, headers: Message, body: bytes) -> tuple[int, bytes]:
        if (path, headers["content-type"], headers["authorization"]) != ("/v1/traces", "application/x-protobuf", TOKEN):
            return 400, b""
        self.bodies.append(body)
        spans = [
            Exported(span, {one.key: one.value.string_value or one.value.int_value for one in (*process.resource.attributes, *span.attributes)})
            for process in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in process.scope_spans
            for span in scope.spans
        ]
        response = ExportTraceServiceResponse()
        if self.rejects:
            response.partial_success.rejected_spans, response.partial_success.error_message = len(spans), f"{TOKEN} is over its quota"
        else:
            self.spans += spans
        return 200, response.SerializeToString()


class Handler:
    """Refuses an event whose body has the word `refuse`."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.tracer = TracerProvider(sampler=DEFAULT_ON).get_tracer("handler")
        # By event id: the request's traceparent, its span if that is sampled, and the tenant in its baggage.
        self.calls: dict[str, tuple[str, ReadableSpan | None, object]] = {}
        self.url = serve(cleanup, self.answer)

    def answer(self, _: str, headers: Message, body: bytes) -> tuple[int, bytes]:
        context = propagate.extract({name.lower(): value for name, value in headers.items()})
        with self.tracer.start_as_current_span("POST /", context, SpanKind.SERVER) as span:
            sampled = span if isinstance(span, ReadableSpan) else None
            self.calls[headers["idempotency-key"]] = headers["traceparent"], sampled, baggage.get_baggage("tenant", context)
        return (422, body) if b"refuse" in body else (204, b"")
