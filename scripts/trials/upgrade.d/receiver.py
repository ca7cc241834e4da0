"""An HTTP service that does the work of the load's function `apply`."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread

from harness.database import Database


class Receiver(ThreadingHTTPServer):
    # A consumer opens many connections at once.
    request_queue_size = 1024

    def __init__(self, target: Database) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.target, self.lock = target, Lock()
        self.seen: set[tuple[str, str]] = set()

    def apply(self, event_id: str, position: str, key: str, version: int) -> HTTPStatus:
        with self.lock:
            if self.target.sql("SELECT FROM refused WHERE key = %s", key):
                return HTTPStatus.UNPROCESSABLE_ENTITY
            # A request may be repeated, but the inbox must stop a second record of the event.
            if (event_id, position) not in self.seen:
                self.target.sql("INSERT INTO applied (key, version, id) VALUES (%s, %s, %s)", key, version, event_id)
                self.seen.add((event_id, position))
            return HTTPStatus.OK


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        headers = self.headers
        payload = json.loads(self.rfile.read(int(headers["Content-Length"])))
        status = self.server.apply(headers["Idempotency-Key"], headers["walpost-position"], headers["walpost-key"], payload["version"])
        self.send_response_only(status)
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def receiving(database_url: str) -> Iterator[str]:
    """Serves for the length of the block. Yields its URL."""
    with closing(Database(database_url)) as target, Receiver(target) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
