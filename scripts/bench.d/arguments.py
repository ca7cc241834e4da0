"""The command line of scripts/bench. As a program, it checks the arguments and prints what the script has to set up."""

import argparse
import os
from typing import Any

# The cases that compare builds, and those that can have distant servers.
PAIRED = ["backfill", "catch-up", "consume", "dead-letters", "drain", "latency", "rabbitmq", "sync-standby", "whole-way"]
DISTANT = [*PAIRED, "memory", "steady"]
CASES = sorted([*DISTANT, "audit", "avro", "cleanup", "exactly-once", "growth", "headline", "held-key", "marking", "resources", "scale", "service", "settings",
                "unrelated", "width"])
PARTS = {
    "catch-up": [busy + place for busy in ("", "busy-") for place in ("publisher", "function", "http")],
    "consume": ["states", "events", "function"],
    "exactly-once": ["memory", "drain", "latency", "start", "slow-link", "replicated"],
    "headline": ["near", "busy", "distant", "replicated"],
    "memory": ["publisher", "backlogs-32", "backlogs-240", "https", "partitions-240", "partitions-1000"],
    "service": ["waits", "work", "quick", "slow", "bursts"],
    "unrelated": ["small", "batch-job"],
    "width": ["topics", "partitions", "schemas", "rabbitmq"],
}
# Where the defaults of a case differ.
CASE_DEFAULTS: dict[str, dict[str, object]] = {
    "catch-up": {"round-trip": 5, "postgres-round-trip": 5, "partitions": 3, "held": 500, "seconds": 60},
    "exactly-once": {"rows": 200_000, "rate": 300, "seconds": 30, "warm-up": 15_000, "idle-wait": 2},
    "headline": {"rows": 200_000, "seconds": 15, "warm-up": 45_000, "idle-wait": 3, "tls": True, "remote": True},
    "held-key": {"postgres-round-trip": 10, "partitions": 1, "seconds": 120, "idle-wait": 3},
    "marking": {"old": 5_000_000, "seconds": 30},
    "memory": {"seconds": 40},
    "service": {"seconds": 120, "runs": 1},
    "sync-standby": {"rows": 100_000, "rate": 500, "seconds": 4, "idle-wait": 1},
    "whole-way": {"idle-wait": 1},
    "width": {"round-trip": 20},
}
# Rows in each transaction of the backlogs of exactly-once.
BACKLOG_PER_TX = 100
DEBEZIUMS = ["debezium", "debezium-tuned"]
PEERS = {"drain": ["pg_recvlogical", "floor", *DEBEZIUMS], "latency": DEBEZIUMS, "steady": DEBEZIUMS, "consume": ["debezium"], "whole-way": ["debezium"]}


def above_zero(text: str) -> int:
    if not text.isdigit() or int(text) == 0:
        raise argparse.ArgumentTypeError("a number above 0")
    return int(text)


def whole(text: str) -> int:
    if not text.isdigit():
        raise argparse.ArgumentTypeError("0 or a number above it")
    return int(text)


def counts(text: str) -> list[int]:
    return [above_zero(part) for part in text.split(",")]


def sizes(text: str) -> list[str]:
    parts = text.split(",")
    if not all(part == "all" or (part.isdigit() and int(part) > 0) for part in parts):
        raise argparse.ArgumentTypeError("numbers of rows, or all, with commas between")
    return parts


def part_names(text: str) -> list[str]:
    return text.split(",")


def pair(text: str) -> str:
    if "=" not in text:
        raise argparse.ArgumentTypeError("name=value")
    return text


def milliseconds(text: str) -> float:
    if not text.replace(".", "", 1).isdigit() or float(text) > 1000:
        raise argparse.ArgumentTypeError("milliseconds from 0 to 1000")
    return float(text)


def program(text: str) -> str:
    if not (os.path.isfile(text) and os.access(text, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return os.path.abspath(text)


def without(cases: list[str], *left_out: str) -> list[str]:
    return [case for case in cases if case not in left_out]


# For each option: the cases that use it, its default, and how argparse reads it.
OPTIONS: dict[str, tuple[list[str], object, dict[str, Any]]] = {
    "rows": (["avro", "consume", "drain", "exactly-once", "headline", "rabbitmq", "resources", "scale", "settings", "sync-standby"], 300_000, {"type": above_zero}),
    "payload": (without(CASES, "audit", "catch-up", "consume", "held-key", "service", "whole-way", "width"), 320, {"type": above_zero}),
    "per-tx": (["drain", "scale"], ["1", "100", "all"], {"type": sizes}),
    "shards": (["scale"], [1, 2, 4], {"type": counts}),
    "runs": (without(CASES, "cleanup", "growth", "held-key", "marking", "width"), 3, {"type": above_zero}),
    "peer": (list(PEERS), "none", {}),
    "against": ([*PAIRED, "audit", "exactly-once", "memory", "service"], None, {"type": program}),
    "property": (without(CASES, "growth", "rabbitmq"), [], {"type": pair, "action": "append"}),
    "round-trip": ([*DISTANT, "width"], 0, {"type": milliseconds}),
    "postgres-round-trip": ([*DISTANT, "held-key"], 0, {"type": milliseconds}),
    "partitions": (without(CASES, "growth", "headline", "held-key", "rabbitmq", "service", "width"), 8, {"type": above_zero}),
    "brokers": ([*without(PAIRED, "rabbitmq", "whole-way"), "width"], 1, {"type": int, "choices": [1, 3]}),
    "tls": ([*without(DISTANT, "rabbitmq"), "width"], False, {"action": "store_true"}),
    "remote": (["drain", "latency", "steady", "whole-way"], False, {"action": "store_true"}),
    "rates": (["whole-way"], [200, 1000], {"type": counts}),
    "rate": (["cleanup", "exactly-once", "latency", "marking", "sync-standby"], 1000, {"type": above_zero}),
    "seconds": (["catch-up", "cleanup", "exactly-once", "headline", "held-key", "latency", "marking", "memory", "service", "steady", "sync-standby",
                 "whole-way"], 15, {"type": above_zero}),
    "warm-up": (["exactly-once", "headline", "latency"], 60_000, {"type": above_zero}),
    "no-consumer": (["latency"], False, {"action": "store_true"}),
    "batch": (["consume"], 10_000, {"type": above_zero}),
    "row": (["consume"], "narrow", {"choices": ["narrow", "wide", "large"]}),
    "refused": (["dead-letters"], 200, {"type": above_zero}),
    "parts": (list(PARTS), None, {"type": part_names}),
    "keys": (["catch-up"], [2000], {"type": counts}),
    "events": (["catch-up"], 5, {"type": above_zero}),
    "held": (["catch-up", "dead-letters"], 10_000, {"type": above_zero}),
    "backlog": (["memory"], 10_000_000, {"type": above_zero}),
    "stall": (["memory"], 60, {"type": above_zero}),
    "transactions": (["unrelated"], 200_000, {"type": above_zero}),
    "batch-job": (["unrelated"], 3_000_000, {"type": above_zero}),
    "old": (["backfill", "cleanup", "marking"], 2_000_000, {"type": above_zero}),
    "audited": (["audit"], 5_000_000, {"type": above_zero}),
    "size": (["width"], 20, {"type": above_zero}),
    "idle-wait": (without(CASES, "audit", "cleanup", "growth", "marking", "memory", "backfill", "service", "width"), 20, {"type": whole}),
    "json": (CASES, None, {}),
    "plot": (["drain", "steady"], None, {}),
}


def parse() -> argparse.Namespace:
    """Reads the command line, and refuses an option that the case would ignore."""
    parser = argparse.ArgumentParser(prog="scripts/bench", usage="see scripts/bench --help", add_help=False)
    parser.add_argument("what", nargs="?", default="drain", choices=CASES)
    for name, (_, _, reading) in OPTIONS.items():
        parser.add_argument(f"--{name}", default=None, **reading)
    given = parser.parse_args()
    if given.what in ("audit", "backfill") and given.runs and not given.against:
        parser.error(f"{given.what} takes --runs only with --against")
    if given.what == "drain" and not given.peer and not given.against:
        given.peer = "pg_recvlogical"
    for name, (cases, default, _) in OPTIONS.items():
        field = name.replace("-", "_")
        if getattr(given, field) is None:
            setattr(given, field, CASE_DEFAULTS.get(given.what, {}).get(name, default))
        elif given.what not in cases:
            parser.error(f"--{name} is not for {given.what}, only for {', '.join(sorted(cases))}")
    given.peers = [] if given.peer == "none" else given.peer.split(",")
    if not all(peer in PEERS[given.what] for peer in given.peers):
        parser.error(f"--peer of {given.what} is none or one of {', '.join(PEERS[given.what])}")
    if given.what not in ("latency", "whole-way") and len(given.peers) + bool(given.against) > 1:
        parser.error(f"{given.what} takes one --peer or --against; only latency and whole-way take several")
    if given.what == "catch-up" and not given.postgres_round_trip:
        parser.error("--postgres-round-trip must be above 0, because the proxy counts the round trips")
    if given.what == "width" and not given.round_trip:
        parser.error("--round-trip must be above 0, because the proxy counts the round trips")
    if given.against and given.plot:
        parser.error("--plot does not show the pairs of --against")
    if given.what == "drain" and any(size != "all" and int(size) > given.rows for size in given.per_tx):
        parser.error("--per-tx must not exceed --rows")
    if given.what == "exactly-once" and given.rows % BACKLOG_PER_TX:
        parser.error(f"--rows of {given.what} must be a multiple of {BACKLOG_PER_TX}, the rows in a transaction")
    if given.what in PARTS:
        given.parts = given.parts or PARTS[given.what]
        if not set(given.parts) <= set(PARTS[given.what]):
            parser.error(f"--parts of {given.what} are some of {','.join(PARTS[given.what])}")
    if given.what == "headline":
        # The cluster only grows, so the setup with three brokers comes last.
        given.parts = [part for part in PARTS["headline"] if part in given.parts]
    if given.what == "exactly-once":
        given.peer = "debezium-tuned" if "latency" in given.parts and not given.against else "none"
        given.brokers = 3 if "replicated" in given.parts else 1
    return given


if __name__ == "__main__":
    options = parse()
    is_proxied = options.round_trip or options.what == "held-key" or "slow-link" in (options.parts or [])
    print(options.what, options.peer, options.brokers, "SSL" if options.tls else "PLAINTEXT", "yes" if is_proxied else "", ",".join(options.parts or []),
          "yes" if options.remote else "", sep="|")
