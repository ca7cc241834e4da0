"""The command line of scripts/parity, whose head is the help."""

import argparse
import os
import signal
import sys
from pathlib import Path

from compare import compare
from connect import new_worker
from move import move
from results import listed
from servers import Failure
from shapes import read_shapes


def main() -> bool:
    parser = argparse.ArgumentParser("scripts/parity", add_help=False)
    parser.add_argument("names", nargs="*", metavar="move | SHAPE")
    parser.add_argument("--record", action="store_true")
    parser.add_argument("--seconds", type=int)
    options = parser.parse_intermixed_args()
    work = Path(os.environ["PARITY_WORK"])
    if options.names == ["move"]:
        if options.record:
            parser.error("move has no --record")
        if options.seconds is not None and options.seconds < 1:
            parser.error("--seconds must be at least 1")
        with new_worker(work) as worker:
            move(worker, work, options.seconds or 60)
        return True
    if options.seconds is not None:
        parser.error("--seconds is an option of move")
    shapes = {shape.name: shape for shape in read_shapes()}
    if unknown := set(options.names) - shapes.keys():
        parser.error(f"no shape {', '.join(sorted(unknown))}; tests/golden/parity/shapes.toml has the names")
    if unknown := {shape for shape, _ in listed()} - shapes.keys():
        raise Failure(f"docs/debezium.md names shapes that do not exist: {', '.join(sorted(unknown))}")
    chosen = [shape for name, shape in shapes.items() if name in options.names or not options.names]
    with new_worker(work) as worker:
        return compare(chosen, worker, work, options.record)


# As an interrupt, so that processes, databases and topics are removed.
signal.signal(signal.SIGTERM, signal.default_int_handler)
try:
    sys.exit(0 if main() else 1)
except Failure as failure:
    sys.exit(f"parity: {failure}")
except KeyboardInterrupt:
    sys.exit(130)
