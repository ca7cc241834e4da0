"""A TCP proxy on loopback that delivers all bytes half a round trip late, in each direction.

It runs as a process of its own, so that the benchmark's threads cannot delay it and its CPU can be read. It models
distance, and can limit the rate of each connection. A connection has no handshake time, slow start or loss.
"""

import json
import select
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

HOST = "127.0.0.1"
# The most bytes under way in one direction: Linux's largest send buffer.
WINDOW = 4 << 20
# Seconds between two reads of a connection. A walsender writes each row separately, and a read for each would take a core.
GATHER = 0.00025


class Turns:
    """Counts the round trips of one connection: how often the server answers after the client has sent something."""

    def __init__(self, port: int) -> None:
        self.port, self.count, self.is_asked = port, 0, False

    def ask(self) -> None:
        self.is_asked = True

    def answer(self) -> None:
        self.count += self.is_asked
        self.is_asked = False


CONNECTIONS: list[Turns] = []


def carry(source: socket.socket, sink: socket.socket, delay: float, rate: int, on_delivery: Callable[[], None]) -> None:
    """Copies one direction until it ends. Reading goes on while earlier bytes wait, so the delay does not limit the rate."""
    buffer = memoryview(bytearray(rate // 20 if rate else 1 << 20))
    waiting: deque[tuple[float, bytes]] = deque()
    held, next_read, is_open = 0, 0.0, True
    while is_open or waiting:
        now = time.monotonic()
        if waiting and waiting[0][0] <= now:
            data = waiting.popleft()[1]
            on_delivery()
            sink.sendall(data)
            held -= len(data)
            continue
        wakes = [waiting[0][0]] if waiting else []
        may_read = is_open and held < WINDOW
        if may_read and now < next_read:
            wakes.append(next_read)
            may_read = False
        # The timeout of select counts microseconds; those of poll and epoll count milliseconds.
        if select.select([source] if may_read else [], [], [], min(wakes) - now if wakes else None)[0]:
            now, size = time.monotonic(), source.recv_into(buffer)
            waiting.append((now + delay, bytes(buffer[:size])))
            held, next_read, is_open = held + size, now + (size / rate if rate else GATHER), size > 0
    sink.shutdown(socket.SHUT_WR)


def carry_or_reset(source: socket.socket, sink: socket.socket, delay: float, rate: int, on_delivery: Callable[[], None]) -> None:
    try:
        carry(source, sink, delay, rate, on_delivery)
    except OSError:
        # This ends the other direction too.
        for end in (source, sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def serve(client: socket.socket, port: int, delay: float, rate: int) -> None:
    with client, suppress(ConnectionError), socket.create_connection((HOST, port)) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        turns = Turns(client.getsockname()[1])
        CONNECTIONS.append(turns)
        answers = threading.Thread(target=carry_or_reset, args=(server, client, delay, rate, turns.answer), daemon=True)
        answers.start()
        carry_or_reset(client, server, delay, rate, turns.ask)
        answers.join()


def accept(descriptor: int, port: int, delay: float, rate: int) -> None:
    listener = socket.socket(fileno=descriptor)
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0], port, delay, rate), daemon=True).start()


class Proxy:
    """The routes, and the process that serves them until the benchmark ends."""

    def __init__(self) -> None:
        self.routes: list[tuple[int, int, float, int]] = []
        self.process: subprocess.Popen[bytes] | None = None

    def route(self, port: int, round_trip_ms: float, listen: int = 0, rate: int = 0) -> int:
        """Returns the port at which the server of `port` is that far away. `rate`: bytes a second in each direction, or 0 for any."""
        if not round_trip_ms and not rate:
            return port
        listener = socket.create_server((HOST, listen))
        listen = int(listener.getsockname()[1])
        self.routes.append((listener.detach(), port, round_trip_ms / 2000, rate))
        return listen

    def start(self) -> None:
        if self.routes:
            descriptors = [route[0] for route in self.routes]
            self.process = subprocess.Popen([sys.executable, __file__, json.dumps(self.routes)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=descriptors)
            for descriptor in descriptors:
                socket.close(descriptor)

    def stop(self) -> None:
        """Ends the process, and waits until its ports are free."""
        if self.process:
            self.process.communicate(timeout=30)

    def round_trips(self, port: int) -> int:
        """Returns the number of round trips so far at a port that `route` has returned."""
        assert self.process and self.process.stdin and self.process.stdout
        self.process.stdin.write(b"%d\n" % port)
        self.process.stdin.flush()
        return int(self.process.stdout.readline())


if __name__ == "__main__":
    for route in json.loads(sys.argv[1]):
        threading.Thread(target=accept, args=route, daemon=True).start()
    # The pipe closes when the benchmark ends, in whatever way.
    with suppress(KeyboardInterrupt):
        for line in sys.stdin:
            print(sum(turns.count for turns in CONNECTIONS if turns.port == int(line)), flush=True)
