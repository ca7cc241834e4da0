"""A peer as it runs in production: one connector for all runs, with a database and a topic of its own.

A connector that has just been created is slow for a while, even in a warm JVM. So between its turns the peer is frozen instead
of stopped. It then takes no CPU from walpost's runs, and a backlog can be loaded for it.
"""

import copy
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import connect
from psycopg.conninfo import make_conninfo


class Resident:
    def __init__(self, bench: Any, peer: str) -> None:
        self.bench, self.worker, self.topic = bench, connect.worker(bench, peer), bench.new_topic()
        self.name = peer.replace("-", "_")
        self.postgres = copy.copy(bench.postgres)
        self.postgres.name, self.postgres.url = self.name, make_conninfo(bench.postgres.admin_url, dbname=self.name)
        self.postgres.parts = bench.postgres.parts | {"dbname": self.name}
        self.postgres.fresh()
        # The server would drop a frozen reader.
        self.postgres.sql(f"ALTER DATABASE {self.name} SET wal_sender_timeout = 0")

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Makes its database the benchmark's. The peer is frozen at the end, and stays so until `thaw`."""
        usual, self.bench.postgres = self.bench.postgres, self.postgres
        yield
        self.freeze()
        self.bench.postgres = usual

    def freeze(self) -> None:
        self.worker.process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.worker.process.send_signal(signal.SIGCONT)
