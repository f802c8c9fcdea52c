"""Previews a rule: the subjects that it matches and when it would have fired."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django.utils import timezone

from brokers.models import Cluster
from monitoring.alerts import metrics
from monitoring.alerts.rules.backtest import SimulatedAlert, backtest, required_metrics
from monitoring.alerts.rules.evaluate import OpenAlerts, evaluate
from monitoring.models import Rule
from monitoring.timeseries import store
from monitoring.timeseries.buckets import Points

MAX_NAMES_SHOWN: Final = 5
DAY_S: Final = 86_400.0
BACKTEST_POINTS: Final = 1440
"""Evaluations when a rule is tested on past data. A condition that lasted less than one step can be missed."""
MIN_HISTORY_RATIO: Final = 0.9
"""The preview mentions the length of the history if it is less than this fraction of a day."""


@dataclass(frozen=True, slots=True)
class Preview:
    """The preview of an alert rule: the subjects that it matches, and the alerts that it would have raised.

    ``history_s`` is the length of the available metrics history.
    """

    rule: Rule
    subject_count: int
    matching: int
    names: Sequence[str]
    met_count: int | None
    """The number of subjects that meet the condition now, or None for a rule that needs history."""
    fired: Sequence[SimulatedAlert]
    """The alerts that the rule would have raised in the last day, newest first."""
    history_s: float | None

    @property
    def has_short_history(self) -> bool:
        """True if less than a day of history is available."""
        return self.history_s is not None and self.history_s < MIN_HISTORY_RATIO * DAY_S


def preview(cluster: Cluster, rule: Rule) -> Preview:
    """Evaluate ``rule``, which can be unsaved, now and over the last day."""
    now = timezone.now()
    snapshot = metrics.read_snapshots([cluster], now)[cluster.pk]
    subjects = snapshot.values.get(rule.subject_kind, {})
    names = sorted(filter(rule.matches, subjects))
    met_count = None
    if not rule.needs_history and rule.kind != "absence":
        met_count = sum(
            finding.is_met is True
            for finding in evaluate(rule, snapshot, OpenAlerts(), lambda _rule, names: {})
        )
    fired, since = backtest_last_day(cluster, rule)
    return Preview(
        rule,
        len(subjects),
        len(names),
        [name for name in names[:MAX_NAMES_SHOWN] if name],
        met_count,
        fired[::-1],
        None if since is None else now.timestamp() - since,
    )


def backtest_last_day(cluster: Cluster, rule: Rule) -> tuple[list[SimulatedAlert], float | None]:
    """Return the alerts ``rule`` would have raised in the last day, and when the data starts."""
    end = time.time()
    start = end - DAY_S
    step = DAY_S / BACKTEST_POINTS
    read_from = start - (rule.window if rule.needs_history or rule.kind == "absence" else 0)
    series = store.window(cluster.pk, rule.subject_kind, required_metrics(rule), read_from, end, step)
    cluster_series = store.window(cluster.pk, "cluster", ["reachable"], read_from, end, step, names=[""])
    reachability = cluster_series.get("", {}).get("reachable", Points((), ()))
    known_at = (
        at for at, value in zip(reachability.at, reachability.values, strict=True) if value is not None
    )
    since = next(known_at, None)
    return backtest(rule, series, start, reachability), None if since is None else max(since, start)
