"""The command line of scripts/parity, whose head is the help."""

import argparse

from compare import compare
from connect import new_worker
from harness.checks import Failure, exit_with
from harness.processes import WORK
from move import move
from results import listed
from shapes import read_shapes


def main() -> bool:
    parser = argparse.ArgumentParser("scripts/parity", add_help=False)
    parser.add_argument("names", nargs="*", metavar="move | SHAPE")
    parser.add_argument("--record", action="store_true")
    parser.add_argument("--seconds", type=int)
    options = parser.parse_intermixed_args()
    if options.names == ["move"]:
        if options.record:
            parser.error("move has no --record")
        if options.seconds is not None and options.seconds < 1:
            parser.error("--seconds must be at least 1")
        with new_worker(WORK) as worker:
            move(worker, WORK, options.seconds or 60)
        return True
    if options.seconds is not None:
        parser.error("--seconds is an option of move")
    shapes = {shape.name: shape for shape in read_shapes()}
    if unknown := set(options.names) - shapes.keys():
        parser.error(f"no shape {', '.join(sorted(unknown))}; tests/golden/parity/shapes.toml has the names")
    if unknown := {shape for shape, _ in listed()} - shapes.keys():
        raise Failure(f"docs/reference/debezium.md names shapes that do not exist: {', '.join(sorted(unknown))}")
    chosen = [shape for name, shape in shapes.items() if name in options.names or not options.names]
    with new_worker(WORK) as worker:
        return compare(chosen, worker, WORK, options.record)


exit_with(main)
