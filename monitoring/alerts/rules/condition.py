"""Evaluates a rule's condition for one subject.

A value that cannot be measured is None, which leaves the alert's state unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain, pairwise
from statistics import linear_regression
from typing import Final

from monitoring.models import Rule
from monitoring.timeseries.buckets import Points
from monitoring.timeseries.live import METRICS_AGGREGATED_BY_MAX, SUMMED_METRICS, TRAFFIC_CONTROL_METRICS
from monitoring.timeseries.metric import FLOW_METRICS, PERCENTILE_METRICS, TASK_METRICS

NEVER: Final = math.inf
"""The forecast time for a metric whose current trend never reaches the limit."""
MIN_RECOVERIES: Final = 2
"""The number of times that free disk space must have recovered before that counts as a recurring pattern."""
MIN_TREND_POINTS: Final = 3
"""The minimum number of samples needed to fit a trend line."""
MIN_WINDOW_COVERAGE: Final = 0.5
"""The fraction of a rule's time window that the samples must span to fit a trend line."""
PAUSE_METRICS: Final = ("paused", "breaker_open")
"""Metrics that are 1 while a queue's deliveries are stopped intentionally."""

_KNOWN_WITHOUT_LEADER: Final = (
    "has_leader",
    "quorum",
    "replicas_missing",
    "replica_lag",
    "replica_lag_bytes",
    "replica_lag_seconds",
)
"""Metrics that are valid for a queue without a leader."""
_KNOWN_WHEN_UNREACHABLE: Final = (
    "reachable",
    "backup_age",
    "backup_overdue",
    "backup_unverified",
    "backups_damaged",
    "backups_failed",
    "archive_lag",
)
"""Metrics that are valid for an unreachable cluster."""
_OPTIONAL_METRICS: Final = {
    "queue": (
        "oldest_age",
        "utilisation",
        "limit_share",
        "backlog",
        "failure_share",
        "error_queue_share",
        "lag",
        "discarded",
        "scheduled",
        "consumers",
        *FLOW_METRICS,
        *TRAFFIC_CONTROL_METRICS,
        *chain(*PERCENTILE_METRICS.values()),
    ),
    "node": ("certificate_days", "elections"),
    "cluster": (
        *_KNOWN_WHEN_UNREACHABLE,
        *FLOW_METRICS,
        "scheduled",
        "replica_lag",
        "replica_lag_bytes",
        "replica_lag_seconds",
    ),
}
"""Metrics that a subject omits when they do not apply, such as the age of the oldest message of an empty queue."""
_CONSUMER_PERCENTILES: Final = (*PERCENTILE_METRICS["time_in_queue"], *PERCENTILE_METRICS["processing_time"])
_FROM_STATISTICS: Final = frozenset((*SUMMED_METRICS, *METRICS_AGGREGATED_BY_MAX)).difference(
    _KNOWN_WITHOUT_LEADER
)


def is_known(kind: str, values: Mapping[str, float], metric: str) -> bool:
    """Return True if the subject has a valid value for ``metric``, or if the metric does not apply to it.

    Alerts neither fire nor resolve while this is false.
    """
    if kind == "queue":
        if metric in _KNOWN_WITHOUT_LEADER:
            return True
        if metric in _CONSUMER_PERCENTILES and metric not in values and values.get("depth"):
            return False  # The queue has stalled or has a new leader, and neither is a recovery.
        if metric in TASK_METRICS:
            return metric in values or "task_events_behind" not in values
        is_absent_by_design = metric in _OPTIONAL_METRICS[kind] and ("depth" in values or "ready" in values)
        return values.get("has_leader", 1.0) > 0 and (metric in values or is_absent_by_design)
    if kind == "node":
        is_available = values.get("up", 1.0) > 0 or metric in ("up", "data_loss")
    elif kind == "cluster":
        if metric.startswith("standby_"):  # These metrics apply only if there is another site.
            return "site_epoch" in values or metric in values
        is_available = (
            values.get("reachable", 1.0) > 0 or metric in _KNOWN_WHEN_UNREACHABLE
        ) and not is_lower_bound(values, metric)
    else:
        return True
    return is_available and (metric in values or metric in _OPTIONAL_METRICS[kind])


def is_lower_bound(values: Mapping[str, float], metric: str) -> bool:
    """Return True if ``metric`` is a cluster total that omits queues without statistics."""
    return metric in _FROM_STATISTICS and values.get("queues_without_statistics", 0.0) > 0


def is_beyond_threshold(value: float, comparison: str, threshold: float) -> bool:
    """Return True if ``value`` is strictly above or below ``threshold``, per ``comparison``."""
    return value > threshold if comparison == "above" else value < threshold


def is_met(rule: Rule, value: float, is_firing: bool) -> bool:
    """Return True if ``value`` crosses the threshold, or the recovery threshold if ``is_firing``."""
    threshold = rule.threshold
    if is_firing and rule.clear_threshold is not None:
        threshold = rule.clear_threshold
    return is_beyond_threshold(value, rule.comparison, threshold)


def is_second_condition_met(rule: Rule, values: Mapping[str, float]) -> bool:
    """Return True if the rule has no second condition or it is met. An unknown value is not met."""
    if not rule.only_metric:
        return True
    value = values.get(rule.only_metric)
    return value is not None and is_beyond_threshold(
        value, rule.only_comparison or "above", rule.only_threshold or 0
    )


def is_suspended_by_pause(rule: Rule) -> bool:
    """Return True if ``rule`` does not apply to a paused queue, because a pause alone meets its condition.

    Rules on the absolute length, the length limit and expiry are not suspended: a pause can cause message loss.
    """
    if (
        rule.subject_kind != "queue"
        or rule.kind not in ("threshold", "rate")
        or rule.only_metric in PAUSE_METRICS
    ):
        return False
    if rule.comparison == "below":
        return rule.metric in ("deliver_rate", "ack_rate", "utilisation")
    if rule.metric in ("ready", "depth"):
        return rule.kind == "rate" or rule.only_metric in ("consumers", "deliver_rate", "ack_rate", "wait")
    return rule.metric in ("oldest_age", "lag", "wait", "backlog")


def is_explained_by_pause(rule: Rule, values: Mapping[str, float]) -> bool:
    """Return True if the queue is paused or its circuit breaker is open, and that suspends ``rule``."""
    return any(map(values.get, PAUSE_METRICS)) and is_suspended_by_pause(rule)


def is_suspended_on_standby(rule: Rule) -> bool:
    """Return True if ``rule`` watches messages or consumers, which only the primary site serves."""
    if rule.subject_kind == "queue":
        return rule.metric not in _KNOWN_WITHOUT_LEADER
    return rule.subject_kind == "cluster" and rule.metric in (
        *_FROM_STATISTICS,
        *FLOW_METRICS,
        "dead_letters",
        "connections",
    )


def is_explained_by_restart(rule: Rule, cluster_values: Mapping[str, float]) -> bool:
    """Return True if ``rule`` watches a node or its replicas during a planned restart that affects no client."""
    return (
        rule.metric.startswith(("up", "replicas_missing", "replica_lag"))
        and bool(cluster_values.get("planned_restart"))
        and not cluster_values.get("queues_without_leader")
    )


def forecast_limit(rule: Rule, values: Mapping[str, float]) -> float | None:
    """Return the value that a forecast rule predicts reaching. For disk space, the default is the node's limit."""
    if rule.limit is not None or rule.metric != "disk_free":
        return rule.limit
    return values.get("disk_free", 0.0) * (1 - values.get("disk_left_share", 1.0))


def measure(rule: Rule, points: Points, now: float, limit: float | None = None) -> float | None:
    """Return the change per second (rate rule) or the seconds until ``limit`` (forecast rule).

    Return None if the points do not cover enough of the window.
    """
    samples = [
        (at, value)
        for at, value in zip(points.at, points.values, strict=True)
        if value is not None and now - rule.window <= at <= now
    ]
    if len(samples) < MIN_TREND_POINTS or samples[-1][0] - samples[0][0] < MIN_WINDOW_COVERAGE * rule.window:
        return None
    slope, level = fit_trend(samples, now)
    if rule.kind == "rate":
        return slope
    limit = limit or 0.0
    # A metric that has just crossed the limit is moving away from it, but its alert must not resolve.
    if samples[-1][1] == limit or (samples[0][1] - limit) * (level - limit) < 0:
        return 0.0
    forecast_s = _seconds_until(level, slope, limit)
    if rule.metric != "disk_free" or _is_recurring_level(samples):
        return forecast_s
    # A disk can fill before the trend of the window shows it. The last sample covers only a part of its interval.
    recent_s = _seconds_until(samples[-1][1], fit_trend(samples[-3:-1], now)[0], limit)
    return min(forecast_s, recent_s) if recent_s < rule.window else forecast_s


def _is_recurring_level(samples: list[tuple[float, float]]) -> bool:
    """Return True if the metric has repeatedly risen from its current level, as when logs are truncated."""
    level = samples[-1][1]
    return sum(before <= level < after for (_, before), (_, after) in pairwise(samples)) >= MIN_RECOVERIES


def find_trend_start(rule: Rule, points: Points, now: float) -> float | None:
    """Return when the change that a rate rule has detected was first recorded, or None if the points lack it.

    The change follows the last turning point of the metric relative to the threshold rate. The search goes back in
    time. It ends after one window without an earlier turning point, or at a gap (the subject may be new).
    """
    sign = 1 if rule.comparison == "above" else -1
    turn = None
    lowest = math.inf
    for at, value in zip(reversed(points.at), reversed(points.values), strict=True):
        if turn is not None and (value is None or turn - at > rule.window):
            break
        if (
            value is not None
            and at <= now
            and (excess := sign * (value - rule.threshold * (at - now))) < lowest
        ):
            turn = at
            lowest = excess
    if turn is None or len(points.at) < 2:
        return None
    # A point has the start time of its bucket. Only the end of the next bucket is certain to follow the change.
    return min(now, turn + 2 * (points.at[1] - points.at[0]))


def fit_trend(points: list[tuple[float, float]], now: float) -> tuple[float, float]:
    """Return the least-squares slope per second and the fitted value at ``now``.

    Times are relative to ``now``, because squaring Unix timestamps would lose precision.
    """
    slope, level = linear_regression([at - now for at, _ in points], [value for _, value in points])
    return slope, level


def _seconds_until(level: float, slope: float, limit: float) -> float:
    """Return the seconds until ``level`` reaches ``limit``, or ``NEVER`` if it is moving away."""
    if level == limit:
        return 0.0
    if slope == 0:
        return NEVER
    remaining_s = (limit - level) / slope
    return remaining_s if remaining_s >= 0 else NEVER
