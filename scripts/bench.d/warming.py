"""A peer on the JVM is measured only once it is warm: a JVM compiles its code while it runs, and can take minutes to reach its speed."""

from collections.abc import Callable, Sequence
from typing import Any

from pairs import Figures, rounded

# The peer is warm once this many runs in a row have improved no figure by this share.
STEADY_RUNS = 3
WITHIN = 0.03
MOST_RUNS = 30


def improves(values: list[float], rises: bool) -> bool:
    earlier, last = values[:-STEADY_RUNS], values[-STEADY_RUNS:]
    if not earlier:
        return True
    return max(last) > max(earlier) * (1 + WITHIN) if rises else min(last) < min(earlier) * (1 - WITHIN)


def warm(bench: Any, peer: str, measure: Callable[[], Figures], rates: Sequence[str] = (), costs: Sequence[str] = ()) -> None:
    """Repeats a measurement in the peer's one JVM until its `rates` stop rising and its `costs` stop falling.

    Name its CPU among the costs. A rate can rest for several runs while the JVM still compiles, which only the CPU shows.
    """
    series: dict[str, list[float]] = {name: [] for name in [*rates, *costs]}
    for number in range(1, MOST_RUNS + 1):
        figures = measure()
        for name, values in series.items():
            values.append(figures[name])
        bench.say(f"  {peer}, warm-up {number}: " + "; ".join(f"{name} {rounded(figures[name])}" for name in series))
        if not any(improves(values, name in rates) for name, values in series.items()):
            print(f"{peer} was warm after {number} runs, the last {STEADY_RUNS} of which improved no figure by {WITHIN * 100:.0f} %:")
            print(*(f"  {name}: {' → '.join(map(rounded, values))}" for name, values in series.items()), sep="\n", flush=True)
            return
    raise SystemExit(f"bench: {peer} still improves after {MOST_RUNS} runs")
