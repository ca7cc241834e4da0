"""What must fire for a trouble. Each verdict returns what is wrong with the alerts, or None."""

import re
from collections.abc import Callable

from history import HORIZON, Alert

Verdict = Callable[[list[Alert]], str | None]

# Seconds after the trouble began.
FIRES_WITHIN = 15 * 60
QUIET_AFTER = 10 * 60


def count(alerts: list[Alert], severity: str) -> int:
    return sum(alert.severity == severity for alert in alerts)


def fires(*causes: str, critical: int, warnings: range, within: int = FIRES_WITHIN) -> Verdict:
    """Each pattern must match the summary of an alert that fires in time, and lasts. The counts include alerts that have ended."""

    def judge(alerts: list[Alert]) -> str | None:
        if count(alerts, "critical") != critical or count(alerts, "warning") not in warnings:
            return f"{count(alerts, 'critical')} critical alerts and {count(alerts, 'warning')} warnings fire"
        lasting = [f"{alert.severity} {alert.summary}" for alert in alerts if alert.first <= within and alert.last == HORIZON]
        unnamed = [cause for cause in causes if not any(re.search(cause, text) for text in lasting)]
        return f"no alert says {unnamed[0]!r} within {within // 60} minutes" if unnamed else None

    return judge


def pages(*causes: str) -> Verdict:
    return fires(*(f"^critical .*{cause}" for cause in causes), critical=len(causes), warnings=range(2))


def warns(*causes: str) -> Verdict:
    return fires(*causes, critical=0, warnings=range(len(causes), len(causes) + 1))


def passes_quietly(alerts: list[Alert]) -> str | None:
    if count(alerts, "critical"):
        return "a critical alert fires"
    left = [alert.name for alert in alerts if alert.last >= QUIET_AFTER and alert.name != "WalpostReceiptDoubt"]
    return f"{left[0]} fires ten minutes later" if left else None
