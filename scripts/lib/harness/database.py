"""A database that exists for the length of a `with` block."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from .checks import LIMIT, wait_until


class Database:
    """One session. If it is lost, the statement fails, and the next one connects again."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.connect()

    def connect(self) -> None:
        self.connection = psycopg.connect(self.url, autocommit=True, connect_timeout=LIMIT)

    def close(self) -> None:
        self.connection.close()

    def sql(self, statements: str, *values: object) -> list[tuple[Any, ...]]:
        if self.connection.closed:
            self.connect()
        cursor = self.connection.execute(statements.encode(), values or None)
        # The description of `SELECT FROM` is empty, although it has rows.
        return [] if cursor.description is None else cursor.fetchall()


def on_server(statement: str, *values: object) -> list[tuple[Any, ...]]:
    with closing(Database(os.environ["HARNESS_POSTGRES"])) as server:
        return server.sql(statement, *values)


@contextmanager
def new_database(name: str) -> Iterator[Database]:
    # Otherwise the template goes through the WAL, which every slot of the server must read.
    strategy = "STRATEGY FILE_COPY" if int(on_server("SHOW server_version_num")[0][0]) >= 150_000 else ""
    on_server(f"CREATE DATABASE {name} {strategy}")
    try:
        with closing(Database(make_conninfo(os.environ["HARNESS_POSTGRES"], dbname=name))) as database:
            yield database
    finally:
        # PostgreSQL drops a database's slots with it, but only inactive ones.
        end_readers = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE database = %s AND active"
        wait_until("the slots are free", lambda: not on_server(end_readers, name))
        on_server(f"DROP DATABASE {name} WITH (FORCE)")
