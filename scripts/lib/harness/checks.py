"""How a script waits, fails and exits."""

import signal
import sys
import time
from collections.abc import Callable

# Seconds for any one step. Kafka Connect needs most of a minute to start on a busy machine.
LIMIT = 240


class Failure(Exception):
    """What the script tests does not hold."""


def expect(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def wait_until(what: str, probe: Callable[[], object]) -> None:
    end = time.monotonic() + LIMIT
    while not probe():
        expect(time.monotonic() < end, f"waited {LIMIT} s in vain until {what}")
        time.sleep(0.2)


def exit_with(passes: Callable[[], bool]) -> None:
    # As an interrupt, so that processes, databases and topics are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(0 if passes() else 1)
    except Failure as failure:
        sys.exit(f"FAILED  {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
