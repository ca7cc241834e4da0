"""Runs of walpost in turn with others, and the ratio within each round. The machine's speed drifts, so only neighbours compare."""

import os
import statistics
from collections.abc import Callable
from typing import Any

import report

# By the label that the table shows.
Figures = dict[str, float]
Runs = dict[str, list[Figures]]


def builds(bench: Any) -> dict[str, str]:
    """The binaries to measure, by name."""
    return {"walpost": os.environ["BENCH_WALPOST"]} | ({"earlier": bench.options.against} if bench.options.against else {})


def alternate(bench: Any, names: list[str], measure: Callable[[str], Figures], warm_up: bool = True) -> Runs:
    """Measures each once in a round. Every second round is reversed, so that none always runs first."""
    if warm_up:
        # A broker that has just started takes four times the CPU.
        bench.say(f"  warm-up: {describe(measure(names[0]))}")
    runs: Runs = {name: [] for name in names}
    for number in range(bench.options.runs):
        for name in reversed(names) if number % 2 else names:
            runs[name].append(measure(name))
            bench.say(f"  {name} {number + 1}: {describe(runs[name][-1])}")
    return runs


def rounded(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 2}f}"


def describe(figures: Figures) -> str:
    return "; ".join(f"{label} {rounded(value)}" for label, value in figures.items())


def ratio(label: str, ours: list[Figures], theirs: list[Figures]) -> str:
    """The median of the rounds' ratios, and their range."""
    ratios = [one[label] / other[label] for one, other in zip(ours, theirs, strict=True) if other.get(label)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else "–"


def table(result: dict[str, Any]) -> None:
    for title, runs in result["pairs"].items():
        ours, others = runs["walpost"], [name for name in runs if name != "walpost"]
        lines = [
            [
                label,
                *(rounded(report.median(of, label)) if label in of[0] else "–" for of in runs.values()),
                *(ratio(label, ours, runs[name]) for name in others),
            ]
            for label in ours[0]
        ]
        report.text_table([title, *runs, *(f"walpost ÷ {name}" for name in others)], lines)
