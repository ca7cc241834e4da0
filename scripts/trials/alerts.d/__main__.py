"""Stages the troubles of scripts/trials/alerts, and prints their table."""

import argparse
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from harness.checks import Failure, exit_with
from history import HORIZON, STEP, TREND, Alert, evaluate
from scene import HEALTHY, Scene
from troubles import TROUBLES

# The default of delivery.setup_retry_for, in seconds.
SETUP_RETRY_FOR = 300


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("alerts", add_help=False)
    parser.add_argument("--rules", type=Path, default=Path(__file__).parents[3] / "docker/prometheus/walpost.rules.yml")
    parser.add_argument("--watch", type=int, default=TREND)
    parser.add_argument("--jobs", type=int, default=3)
    parser.add_argument("troubles", nargs="*", default=list(TROUBLES))
    options = parser.parse_args()
    if not options.rules.is_file():
        parser.error(f"there is no file {options.rules}")
    if options.watch < TREND or options.jobs < 1:
        parser.error(f"--watch must be at least {TREND}, and --jobs at least 1")
    for name in options.troubles:
        if name not in TROUBLES:
            parser.error(f"unknown trouble {name}; choose from {', '.join(TROUBLES)}")
        if TROUBLES[name].stops_kafka and os.environ["HARNESS_GIVEN_KAFKA"]:
            parser.error(f"{name} stops Kafka: unset KAFKA_BROKERS, or name other troubles")
    return options


def observe(name: str, rules: Path, watch: int) -> list[Alert]:
    trouble = TROUBLES[name]
    # The extension cannot foresee that the rows of a missing topic become dead letters, so the recording must include that.
    settings = "" if watch > SETUP_RETRY_FOR + TREND else '[delivery]\nsetup_retry_for = "5s"'
    with ExitStack() as cleanup:
        scene = Scene(name, rules, trouble.postgres, trouble.has_consumers, settings, cleanup)
        began = scene.prometheus.moment_with(f"{HEALTHY} unless on () up == 0")
        trouble.stage(scene)
        # The recording ends at a whole step, and the trend must not include the staging.
        time.sleep(watch + STEP)
        recording = scene.prometheus.steady_recording_since(began)
    return evaluate(rules, recording, began, scene.folder / "history.json")


def describe(alert: Alert) -> str:
    text = alert.summary if alert.last == HORIZON else f"(ends after {alert.last / 60:.1f} min)"
    return f"        {alert.first / 60:4.1f} min  {alert.severity:8}  {alert.name:24}  {text}"


def report(name: str, options: argparse.Namespace) -> bool:
    try:
        alerts = observe(name, options.rules.resolve(), options.watch)
    except Failure as failure:
        print(f"FAILED  {name}: {failure}", flush=True)
        return False
    problem = TROUBLES[name].verdict(alerts)
    head = f"FAILED  {name}: {problem}" if problem else f"ok      {name}{'' if alerts else ': no alert'}"
    print("\n".join([head, *map(describe, alerts)]), flush=True)
    return not problem


def main() -> bool:
    options = parse_arguments()
    names = list(dict.fromkeys(options.troubles))
    with ThreadPoolExecutor(options.jobs) as pool:
        passed = list(pool.map(lambda name: report(name, options), [name for name in names if not TROUBLES[name].stops_kafka]))
    passed += [report(name, options) for name in names if TROUBLES[name].stops_kafka]
    print(f"{sum(passed)} of {len(passed)} troubles fire what they must")
    return all(passed)


exit_with(main)
