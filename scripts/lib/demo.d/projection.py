"""projection.py PORT VALKEY_PORT: keeps the newest version of each order in Valkey."""

import json
import sys
from email.message import Message

import valkey

from serving import serve

# Valkey compares and writes in one step, so not even a request that arrives late can go back.
STORE_IF_NEWER = """
local have, version = tonumber(redis.call('HGET', 'versions', ARGV[1]) or 0), tonumber(ARGV[2])
if version < have then redis.call('INCR', 'older') end
if version <= have then return end
redis.call('HSET', 'versions', ARGV[1], version)
redis.call('HSET', 'orders', ARGV[1], ARGV[3])
"""
cache = valkey.Valkey("127.0.0.1", int(sys.argv[2]))


def handle(_path: str, _headers: Message, body: str) -> tuple[int, str]:
    order = json.loads(body)
    if "overdue" in order:
        return 200, ""  # The shop's own reminder, which has no version.
    line = "{id} {article} {state} {version}".format(**order)
    try:
        cache.eval(STORE_IF_NEWER, 0, str(order["id"]), str(order["version"]), line)
    except valkey.ConnectionError:
        return 503, "Valkey is down"
    return 200, ""


serve(int(sys.argv[1]), handle)
