"""Extends recorded metrics in time, and lets promtool evaluate the rules on them."""

import json
import re
import subprocess
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mode

from harness.checks import LIMIT, expect

# Seconds. The first sample is healthy, and is repeated for BEFORE. The trouble begins after it.
STEP = 5
BEFORE = 20 * 60
HORIZON = 30 * 60
EVALUATION = 15
# The trend is read from the end of the recording.
TREND = 35
# A process reads the progress of a backfill this often, so it can show a rise that much later.
SLOT_CHECK = 10

# The labels of each series, and its value at each step; None where it was absent.
Recording = list[tuple[dict[str, str], list[float | None]]]

AGE = re.compile(r"oldest_\w+_seconds$")
# Without histograms: one stall would become a lasting share of slow events.
AMOUNT = re.compile(r"_(total|lsn_bytes|lag_bytes|retained_wal_bytes|dead_letters|waiting_rows|held_keys)$")
STATES = ("up", "walpost_role", "walpost_ready", "walpost_not_ready", "walpost_consumer_ready")


@dataclass
class Alert:
    """`first` and `last` are the seconds after the trouble began at which it fired."""

    name: str
    severity: str
    first: int
    last: int
    # Only of an alert that still fires at the horizon.
    summary: str


def trend_of(values: list[float | None]) -> list[float | None]:
    return values[-TREND // STEP - 1:]


def ends_steadily(recording: Recording) -> bool:
    """The last sample lasts until the horizon, so it must not be an exception, such as a scrape that timed out."""
    return all(values[-1] == mode(trend_of(values)) for labels, values in recording if labels["__name__"] in STATES)


def rate_of(name: str, values: list[float | None]) -> float:
    """Returns by how much the series goes on changing in a second."""
    recent = [value for value in trend_of(values) if value is not None]
    if name == "walpost_slot_limit_seconds":
        return -1
    if name.endswith("oldest_dead_letter_seconds"):
        # It is updated too seldom to show a trend, and no trouble closes a dead letter.
        return 1 if recent[-1] > 0 else 0
    if recent != sorted(recent) or recent[0] == recent[-1]:
        return 0
    risen = recent[-1] - recent[0]
    if AGE.search(name):
        # A healthy process also shows an age, after a stall. That of a trouble spans the trend, but can be two steps old.
        return 1 if risen > STEP and recent[-1] >= TREND - 2 * STEP else 0
    # A single step is no trend.
    return risen / ((len(recent) - 1) * STEP) if AMOUNT.search(name) and len(set(recent)) > 2 else 0


def backfill_growth(values: list[float | None]) -> list[float]:
    """Returns what the rows of a backfill have gained at each step after the recording.

    The publisher saves its progress once for each range of rows, so TREND may hold a single rise of a backfill that advances.
    The last rise of the whole recording is therefore repeated, after the longest pause that was seen between two.
    """
    rises = [(step * STEP, after - before) for step, (before, after) in enumerate(pairwise(values), 1)
             if before is not None and after is not None and after > before]
    future = range(STEP, HORIZON, STEP)
    if len(rises) > 1:
        pause = max(later - earlier for (earlier, _), (later, _) in pairwise(rises))
        last, rows = rises[-1]
        flat_for = (len(values) - 1) * STEP - last
        if flat_for <= pause + SLOT_CHECK:
            return [rows * ((flat_for + seconds) // pause) for seconds in future]
    # A single rise is no trend, and a backfill whose next rise is overdue stands still.
    return [0 for _ in future]


def growth_of(name: str, values: list[float | None]) -> list[float]:
    """Returns what the series has gained at each step after the recording."""
    if name == "walpost_backfill_rows_sent":
        return backfill_growth(values)
    rate = rate_of(name, values)
    # In whole units, so that a summary has no fraction of an event.
    return [round(rate * seconds) for seconds in range(STEP, HORIZON, STEP)]


def extend(name: str, values: list[float | None]) -> str:
    """Returns the whole history in promtool's notation."""
    words = ["_" if values[0] is None else f"{values[0]:f}"] * (BEFORE // STEP)
    for previous, value in zip([None, *values], values):
        words.append(f"{value:f}" if value is not None else "_" if previous is None else "stale")
    if values[-1] is not None:
        words += [f"{values[-1] + gain:f}" for gain in growth_of(name, values)]
    return " ".join(words)


def input_series(recording: Recording, began: float) -> list[dict[str, str]]:
    series = []
    for labels, values in recording:
        name = labels["__name__"]
        if name == "process_start_time_seconds":
            # promtool's clock begins at 0.
            values = [value and value - began + BEFORE for value in values]
        selector = ",".join(f"{label}={json.dumps(value)}" for label, value in labels.items() if label != "__name__")
        series.append({"series": f"{name}{{{selector}}}", "values": extend(name, values)})
    return series


def evaluate(rules: Path, recording: Recording, began: float, file: Path) -> list[Alert]:
    """Returns each alert that fires before the horizon. The test expects none, so promtool prints them."""
    end = f"{BEFORE + HORIZON}s"
    # `timestamp` drops the name, so the label says which of the two times a sample is.
    times = " or ".join(f'label_replace({function}_over_time(timestamp(ALERTS{{alertstate="firing"}})[{end}:{EVALUATION}s]), "edge", "{function}", "", "")'
                        for function in ("min", "max"))
    names = re.findall(r"- alert: (\w+)", rules.read_text())
    file.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": f"{EVALUATION}s", "tests": [{
        "interval": f"{STEP}s",
        "input_series": input_series(recording, began),
        "promql_expr_test": [{"expr": times, "eval_time": end, "exp_samples": []}],
        "alert_rule_test": [{"alertname": name, "eval_time": end, "exp_alerts": []} for name in names],
    }]}))
    done = subprocess.run(["promtool", "test", "rules", file], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=LIMIT, check=False)
    alerts = parse(done.stdout)
    expect(bool(alerts) == (done.returncode != 0), f"promtool: {done.stdout[-500:]}")
    return alerts


def parse(output: str) -> list[Alert]:
    def read_labels(text: str) -> dict[str, str]:
        return dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', text))

    summaries = {frozenset(read_labels(labels).items()): read_labels(annotations)["summary"]
                 for labels, annotations in re.findall(r"Labels:\{(.*)\}\s+Annotations:\{(.*)\}", output)}
    edges: dict[frozenset[tuple[str, str]], dict[str, int]] = {}
    for text, at in re.findall(r'\{(alertname="\w+", [^}]*edge="m(?:in|ax)"[^}]*)\} ([-+.\dE]+)', output):
        labels = read_labels(text)
        edge = labels.pop("edge")
        del labels["alertstate"]
        edges.setdefault(frozenset(labels.items()), {})[edge] = round(float(at)) - BEFORE
    alerts = [Alert(dict(key)["alertname"], dict(key)["severity"], at["min"], at["max"], summaries.get(key, "")) for key, at in edges.items()]
    return sorted(alerts, key=lambda alert: (alert.first, alert.name))
