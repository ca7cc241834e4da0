"""shop.py PORT: takes orders over HTTP. A repeated request gets the first one's answer, and changes nothing."""

import json
import os
import sys
from email.message import Message
from queue import Empty, SimpleQueue

import psycopg
from psycopg.rows import TupleRow

from serving import serve

Connection = psycopg.Connection[TupleRow]
idle: SimpleQueue[Connection] = SimpleQueue()

# A path's statement changes one order, unless that is cancelled. Neither is safe to repeat.
STATEMENTS = {
    "/place": "INSERT INTO orders (article) VALUES (%(article)s) RETURNING id, announce(orders), set_deadline(orders)",
    "/advance": """UPDATE orders SET state = %(state)s, version = version + 1 WHERE id = %(order)s AND state <> 'Cancelled'
        RETURNING id, announce(orders), lift_deadline(orders)""",
}


def transact(database: Connection, key: str, path: str, body: str) -> tuple[int, str]:
    with database.transaction():
        [(state, status, answer)] = database.execute("SELECT state, status, answer FROM walpost.idempotency_begin(%s, %s)", [key, path + body])
        if state == "done":
            return status, answer
        if state == "running":
            return 409, "still in progress: try again"
        if state == "conflict":
            return 422, "this key belongs to another request"
        changed = database.execute(STATEMENTS[path], json.loads(body)).fetchone()
        answer = json.dumps({"order": changed[0] if changed else None})
        database.execute("SELECT walpost.idempotency_finish(%s, 200, %s)", [key, answer])
        return 200, answer


def handle(path: str, headers: Message, body: str) -> tuple[int, str]:
    try:
        database = idle.get_nowait()
    except Empty:
        database = psycopg.connect(os.environ["SHOP_DATABASE"])
    result = transact(database, headers["Idempotency-Key"], path, body)
    idle.put(database)
    return result


serve(int(sys.argv[1]), handle)
