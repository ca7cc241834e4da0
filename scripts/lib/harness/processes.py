"""Programs that run for the length of a `with` block, and walpost's commands."""

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from .checks import LIMIT, expect, wait_until

BINARY, WORK = os.environ["HARNESS_WALPOST"], Path(os.environ["HARNESS_WORK"])


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


@contextmanager
def running(command: list[str], log: Path, env: dict[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program for the length of the block, and then stops it."""
    with log.open("ab") as out:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class Walpost:
    """A binary with its configuration, log and HTTP port."""

    def __init__(self, folder: Path, name: str = "walpost") -> None:
        folder.mkdir(exist_ok=True)
        self.folder, self.file, self.log = folder, folder / f"{name}.toml", folder / f"{name}.log"
        self.binary, self.port = BINARY, free_port()
        # Servers come from the configuration alone.
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("WALPOST_", "KAFKA_", "DATABASE_URL"))}
        self.env["WALPOST_HTTP__LISTEN"] = f"127.0.0.1:{self.port}"

    def configure(self, url: str, text: str) -> None:
        """Writes the configuration. `text` continues section [postgres]."""
        self.file.write_text(f'[kafka]\nbrokers = "{os.environ["KAFKA_BROKERS"]}"\n[postgres]\nurl = {json.dumps(url)}\n{text}\n', "utf-8")

    def line(self, *arguments: str) -> list[str]:
        return [self.binary, "--config", str(self.file), *arguments]

    def command(self, *arguments: str, codes: tuple[int, ...] = (0,), seconds: int = LIMIT) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(self.line(*arguments), env=self.env, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", timeout=seconds,
                              check=False)
        with (self.folder / "commands.log").open("a", encoding="utf-8") as log:
            log.write(f"$ {' '.join(done.args)}\n{done.stdout}{done.stderr}")
        expect(done.returncode in codes, f"walpost {' '.join(arguments)} exited with {done.returncode}: {done.stderr[-500:]}")
        return done

    def started(self, *arguments: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        return running(self.line(*arguments), self.log, self.env)

    def drain(self, *arguments: str) -> None:
        """Waits for the publisher first, because `drain` fails if none has started."""
        wait_until("the publisher is live", lambda: self.command("status", "--live", codes=(0, 1)).returncode == 0)
        self.command("drain", *arguments)

    def metric(self, name: str, label: str = "") -> float:
        """Returns the sum of the series that have this label."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=LIMIT)) as http:
            http.request("GET", "/metrics")
            lines = http.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{")) and label in line)
