"""A real gunicorn and a real nginx on loopback, each for one run."""

import contextlib
import http.client
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import consume
from publisher import free_port

WORKERS = 4


def time_get(port: int) -> float:
    """Returns the seconds that a GET takes, which are its wait for a worker."""
    began = time.monotonic()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)) as connection:
        connection.request("GET", "/")
        connection.getresponse()
    return time.monotonic() - began


@contextlib.contextmanager
def serving(command: list[str], port: int, log: Path) -> Iterator[None]:
    with consume.running(command, log) as process:
        deadline = time.monotonic() + 60
        while True:
            with contextlib.suppress(ConnectionError):
                time_get(port)
                break
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"bench: the web server does not start; the log is {log}")
            time.sleep(0.1)
        yield
        # Both servers then stop without working off their queue.
        process.send_signal(signal.SIGINT)


@contextlib.contextmanager
def gunicorn(folder: Path, seconds: float) -> Iterator[tuple[int, Path]]:
    """Yields its port, and a file whose size is the number of POSTs that its sync workers have worked on."""
    port = free_port()
    tally = folder / "gunicorn.tally"
    tally.write_bytes(b"")
    command = [sys.executable, "-m", "gunicorn", "--workers", str(WORKERS), "--bind", f"127.0.0.1:{port}",
               "--pythonpath", str(Path(__file__).parent), f"service_app:create({seconds}, {str(tally)!r})"]
    with serving(command, port, folder / "gunicorn.log"):
        yield port, tally


@contextlib.contextmanager
def nginx(folder: Path, upstream: int, most: int) -> Iterator[tuple[int, Path]]:
    """It answers 503 above `most` open requests. Yields its port, and a file with the status of each request."""
    port = free_port()
    statuses = folder / "nginx.statuses"
    statuses.write_bytes(b"")
    # The default folders need root. Requests are too small to be written there.
    temporary = " ".join(f"{kind}_temp_path nginx-temp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(f"""daemon off; pid nginx.pid; worker_rlimit_nofile 4096;
        events {{ worker_connections 2048; }}
        http {{
          {temporary}
          log_format status $status; access_log {statuses.name} status;
          limit_conn_zone $server_port zone=all:1m;
          server {{ listen 127.0.0.1:{port}; limit_conn all {most}; location / {{ proxy_pass http://127.0.0.1:{upstream}; }} }}
        }}""")
    with serving(["nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"], port, folder / "nginx.log"):
        yield port, statuses
