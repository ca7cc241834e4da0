"""The servers that a trouble can stop, and the Prometheus that records it."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from harness.checks import LIMIT, expect, wait_until
from harness.processes import WORK, free_port, running
from history import STEP, Recording, ends_steadily

# Seconds between scrapes, and so the longest that one takes.
SCRAPE = 2


def control(*arguments: object) -> None:
    command = [str(Path(__file__).with_name("server")), *map(str, arguments)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=5 * LIMIT, check=False)
    expect(done.returncode == 0, f"{' '.join(command)}: {done.stderr[-500:]}")


def control_kafka(verb: str) -> None:
    control(verb, WORK.with_name("services"), "kafka")


class Postgres:
    def __init__(self, folder: Path, major: int, cleanup: ExitStack) -> None:
        self.folder = folder
        self.major = major
        cleanup.callback(self.control, "remove")
        self.control("start")
        variables = dict(line.split("=", 1) for line in (folder / "env").read_text().splitlines())
        self.url = variables["WALPOST_TEST_PG_SUPERUSER_URL"]

    def control(self, verb: str) -> None:
        control(verb, self.folder, "postgres", self.major)


class AcceptAll(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def http_handler() -> Iterator[str]:
    """Serves a consumer's handler for the length of the block. Yields its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), AcceptAll) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


class Prometheus:
    """Scrapes the ports of each job, and evaluates the rules."""

    def __init__(self, folder: Path, rules: Path, jobs: dict[str, list[int]], cleanup: ExitStack) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        scrapes = [{"job_name": job, "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in ports]}]} for job, ports in jobs.items()]
        config = folder / "prometheus.yml"
        config.write_text(json.dumps({"global": {"scrape_interval": f"{SCRAPE}s", "evaluation_interval": "5s"}, "rule_files": [str(rules)], "scrape_configs": scrapes}))
        command = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={folder / 'tsdb'}", f"--web.listen-address={self.address}"]
        cleanup.enter_context(running(command, folder / "prometheus.log"))
        targets = sum(map(len, jobs.values()))
        wait_until("Prometheus scrapes each process", lambda: self.answers() and self.count("up == 1") == targets)

    def get(self, path: str, **parameters: object) -> Any:
        with build_opener(ProxyHandler({})).open(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}", timeout=LIMIT) as answer:
            return json.load(answer)["data"]

    def answers(self) -> bool:
        try:
            return bool(self.get("query", query="vector(1)"))
        except OSError:
            return False

    def count(self, expression: str) -> int:
        return len(self.get("query", query=expression)["result"])

    def wait_for(self, expression: str) -> None:
        wait_until(f"Prometheus has {expression}", lambda: self.count(expression))

    def moment_with(self, expression: str) -> float:
        """Waits for the expression, and returns a time at which it held and whose scrapes have all ended."""
        moment = 0.0

        def held() -> object:
            nonlocal moment
            moment = time.time() - SCRAPE - 1
            return self.get("query", query=expression, time=moment)["result"]

        wait_until(f"Prometheus had {expression}", held)
        return moment

    def steady_recording_since(self, start: float) -> Recording:
        end = time.monotonic() + LIMIT
        while not ends_steadily(recording := self.recorded_since(start)):
            expect(time.monotonic() < end, f"the processes still change their state after {LIMIT} s")
            time.sleep(STEP)
        return recording

    def recorded_since(self, start: float) -> Recording:
        failed = [f"{rule['name']}: {rule['lastError']}" for group in self.get("rules")["groups"] for rule in group["rules"] if rule.get("lastError")]
        expect(not failed, f"Prometheus cannot evaluate {failed}")
        steps = int(time.time() - start) // STEP
        found = self.get("query_range", query='{__name__=~"up|walpost_.*|process_start_time_seconds"}', start=start, end=start + steps * STEP, step=STEP)
        recording: Recording = []
        for series in found["result"]:
            values = {round((at - start) / STEP): float(value) for at, value in series["values"]}
            recording.append((series["metric"], [values.get(step) for step in range(steps + 1)]))
        return recording
