"""The proofs of scripts/trials/schemas, which starts the servers and says in its environment where they are."""

import argparse
import random
import time
from contextlib import ExitStack

import change
import exchange
import outage
from formats import FORMATS
from harness.checks import Failure, exit_with
from stage import Stage

PROOFS = ["publish", "consume", "change", "outage"]


def main() -> bool:
    parser = argparse.ArgumentParser(prog="scripts/trials/schemas", add_help=False)
    parser.add_argument("proofs", nargs="*")
    parser.add_argument("--events", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--format", choices=list(FORMATS))
    given = parser.parse_args()
    if given.events < 1 or not set(given.proofs) <= set(PROOFS):
        parser.error(f"--events is at least 1, and the proofs are {', '.join(PROOFS)}")
    print(f"seed {given.seed}", flush=True)
    failures = 0
    for proof in given.proofs or PROOFS:
        # An outage is the same for each format.
        for name in [given.format] if given.format else ["avro"] if proof == "outage" else list(FORMATS):
            began = time.monotonic()
            try:
                with ExitStack() as cleanup:
                    stage = Stage(f"{proof}-{name}", cleanup)
                    match proof:
                        case "publish":
                            result = exchange.publish(stage, FORMATS[name](stage), given.events, given.seed)
                        case "consume":
                            result = exchange.consume(stage, FORMATS[name](stage), given.events, given.seed)
                        case "change":
                            result = change.prove(stage, FORMATS[name](stage))
                        case _:
                            result = outage.prove(stage, FORMATS[name](stage))
                print(f"ok      {proof} {name}: {result} ({time.monotonic() - began:.0f} s)", flush=True)
            except Failure as failure:
                failures += 1
                print(f"FAILED  {proof} {name}: {failure}", flush=True)
    return not failures


exit_with(main)
