"""customers.py PORT ORDERS: places, pays and ships orders. Sends each request up to three times at once, and again after a failure.

Prints each order as its customer knows it: id, article, state and version. One that is not paid in time gets cancelled.
"""

import http.client
import json
import random
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

ARTICLES = ["tea", "coffee", "cocoa"]
STATES = ["Placed", "Paid", "Shipped"]
CUSTOMERS = 4
PATIENCE_SECONDS = 60
port, orders = int(sys.argv[1]), int(sys.argv[2])
repeats = ThreadPoolExecutor(3 * CUSTOMERS)
sent: list[str] = []


def send_until_answered(path: str, key: str, body: str) -> int | None:
    end = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < end:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        try:
            connection.request("POST", path, body, {"Idempotency-Key": key})
            sent.append(key)
            response = connection.getresponse()
            if response.status == 200:
                order: int | None = json.loads(response.read())["order"]
                return order
            if response.status != 409:
                raise RuntimeError(f"the shop answered {response.status} to {path} {body}")
        except (OSError, http.client.HTTPException):
            pass  # The shop was killed, before or after its commit.
        finally:
            connection.close()
        time.sleep(0.05)
    raise TimeoutError(f"the shop did not answer for {PATIENCE_SECONDS} s")


def request(path: str, **fields: str | int | None) -> int | None:
    key, body = str(uuid.uuid4()), json.dumps(fields)
    copies = [repeats.submit(send_until_answered, path, key, body) for _ in range(random.randint(1, 3))]
    answers = {copy.result() for copy in copies}
    if len(answers) != 1:
        raise RuntimeError(f"one request got the answers {answers}")
    return answers.pop()


def buy(number: int) -> str:
    # Slow enough for many kills.
    time.sleep(0.2)
    article, version = ARTICLES[number % len(ARTICLES)], random.randint(1, len(STATES))
    order = request("/place", article=article)
    if version == 1 or not all(request("/advance", order=order, state=state) for state in STATES[1:version]):
        return f"{order} {article} Cancelled 2"
    return f"{order} {article} {STATES[version - 1]} {version}"


with ThreadPoolExecutor(CUSTOMERS) as customers:
    print(*customers.map(buy, range(orders)), sep="\n")
print(f"{len(set(sent))} requests were sent {len(sent)} times", file=sys.stderr)
