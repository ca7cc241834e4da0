"""Runs the examples for scripts/trials/produce, which checks the arguments and says in its environment where the servers are."""

import sys
import time
from contextlib import ExitStack

from examples import block, build, with_emit
from harness.checks import Failure, exit_with
from harness.processes import WORK
from proof import prove
from stage import Stage


def holds(language: str, emits: bool) -> bool:
    name, began = f"{language}-emit" if emits else language, time.monotonic()
    folder = WORK / name
    try:
        command = build(language, with_emit(block(language)) if emits else block(language), folder)
        with ExitStack() as cleanup:
            events = prove(Stage(folder, cleanup), command, emits)
    except Failure as failure:
        print(f"FAILED  {name}: {failure}; see {folder}", flush=True)
        return False
    print(f"ok      {name}: {events} events ({time.monotonic() - began:.0f} s)", flush=True)
    return True


runs = [(language, False) for language in dict.fromkeys(sys.argv[1:])]
runs += [(language, True) for language in ("go", "typescript") if language in sys.argv[1:]]
# A list, so that one failure does not hide the other examples.
exit_with(lambda: all([holds(language, emits) for language, emits in runs]))  # noqa: C419
