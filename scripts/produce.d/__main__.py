"""Runs the examples for scripts/produce, which checks the arguments and says in its environment where the servers are."""

import os
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from examples import block, build, with_emit
from proof import prove
from stage import Failure, Stage


def holds(language: str, emits: bool) -> bool:
    name, began = f"{language}-emit" if emits else language, time.monotonic()
    folder = Path(os.environ["PRODUCE_WORK"]) / name
    try:
        command = build(language, with_emit(block(language)) if emits else block(language), folder)
        with ExitStack() as cleanup:
            events = prove(Stage(folder, cleanup), command, emits)
    except Failure as failure:
        print(f"FAILED  {name}: {failure}; see {folder}/log", flush=True)
        return False
    print(f"ok      {name}: {events} events ({time.monotonic() - began:.0f} s)", flush=True)
    return True


# So that databases, roles and topics are dropped on shared servers, too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
runs = [(language, False) for language in dict.fromkeys(sys.argv[1:])]
runs += [(language, True) for language in ("go", "typescript") if language in sys.argv[1:]]
results = [holds(language, emits) for language, emits in runs]
sys.exit(0 if all(results) else 1)
