"""A client reads the queue of docs/how-to/rabbitmq.md, with the settings of docs/reference/clients.md and the mapping that `check` proposes."""

import json
import os
import secrets
from base64 import b64encode
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from urllib.parse import unquote, urlsplit

from harness.checks import LIMIT, expect
from harness.database import new_database
from harness.processes import WORK, Walpost
from outbox import BACKLOG, KEYS, UNMAPPED, Outbox, proposed_mapping
from programs import HERE, consuming

QUEUE = "orders"


def manage(method: str, path: str, **body: object) -> None:
    """Calls RabbitMQ's management API."""
    api = urlsplit(os.environ["WALPOST_TEST_RABBITMQ_API"].split()[0])
    login = b64encode(unquote(f"{api.username}:{api.password}").encode()).decode()
    with closing(HTTPConnection(api.hostname or "", api.port, timeout=LIMIT)) as http:
        http.request(method, f"/api/{path}", json.dumps(body), {"content-type": "application/json", "authorization": f"Basic {login}"})
        response = http.getresponse()
        expect(response.status < 300, f"RabbitMQ answered {response.status} to {method} {path}: {response.read(500)!r}")


def create_vhost(name: str, cleanup: ExitStack) -> str:
    """Returns the URL of a new virtual host with the manual's exchange and queue."""
    url = urlsplit(os.environ["RABBITMQ_URL"])
    manage("PUT", f"vhosts/{name}")
    cleanup.callback(manage, "DELETE", f"vhosts/{name}")
    manage("PUT", f"permissions/{name}/{url.username}", configure=".*", write=".*", read=".*")
    manage("PUT", f"exchanges/{name}/outbox", type="topic", durable=True)
    manage("PUT", f"queues/{name}/{QUEUE}", durable=True, arguments={"x-queue-type": "quorum", "x-single-active-consumer": True, "x-delivery-limit": -1})
    manage("POST", f"bindings/{name}/e/outbox/q/{QUEUE}", routing_key="#")
    return url._replace(path=f"/{name}").geturl()


def expect_documented_nestjs() -> None:
    page = (HERE.parents[2] / "docs/reference/clients.md").read_text("utf-8")
    settings = page.partition("```js\n")[2].partition("```")[0].splitlines()
    program = (HERE / "node/nestjs.js").read_text("utf-8")
    expect(settings and all(line in program for line in settings), "nestjs.js lacks the settings of docs/reference/clients.md")


def prove(client: str) -> str:
    if client == "nestjs":
        expect_documented_nestjs()
    name = f"clients_{secrets.token_hex(4)}"
    with ExitStack() as cleanup:
        database = cleanup.enter_context(new_database(name))
        url = create_vhost(name, cleanup)
        outbox = Outbox(database)
        walpost = Walpost(WORK / client)
        # These rows precede the slot, and serve only the proposal.
        outbox.write(KEYS)
        servers = f'[postgres]\nurl = {json.dumps(database.url)}\nslot = "{name}"\n[rabbitmq]\nurl = {json.dumps(url)}\n'
        walpost.file.write_text(servers + UNMAPPED, "utf-8")
        walpost.file.write_text(servers + proposed_mapping(walpost), "utf-8")
        walpost.command("init")

        events = outbox.write(BACKLOG)
        consumer = cleanup.enter_context(consuming(client, url, QUEUE))
        cleanup.enter_context(walpost.started("run"))
        consumer.wait_for(events)
        events += outbox.write_burst()
        # The manual says that Spring's converter discards a tombstone.
        discards = client == "spring-amqp"
        events = [event for event in events if event.value is not None or not discards]
        consumer.expect_exactly(events)
        return f"{len(events)} events in order, {'without' if discards else 'with'} the tombstone"
