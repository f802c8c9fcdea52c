"""Evaluates all alert rules for all clusters, stores the results and enqueues notifications.

Evaluations by several processes are serialized. Metrics are read without a lock, results are written
under a lock, and a result older than the last one written is discarded, so no change is written twice. A
previous evaluation with a future timestamp (the clock was set back) is ignored.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from django.db import transaction
from django.utils import timezone

from brokers.features.migration.state import MigrationState
from brokers.framework.db import leases
from brokers.models import Cluster
from monitoring import heartbeats
from monitoring.alerts import metrics, writer
from monitoring.alerts.diagnoses import diagnose_findings
from monitoring.alerts.expected import remove_expected
from monitoring.alerts.rules.condition import find_trend_start
from monitoring.alerts.rules.evaluate import Finding, MetricsSnapshot, OpenAlerts, evaluate
from monitoring.alerts.schedule import check_period_s
from monitoring.models import Alert, AlertChange, Rule
from monitoring.notifications import outbox
from monitoring.timeseries import store
from monitoring.timeseries.buckets import Points

logger = logging.getLogger(__name__)

MIN_DOWNTIME_GAP: Final = timedelta(seconds=60)
"""A gap of this length between evaluations means that the console was not running."""
POINTS_PER_WINDOW: Final = 60
"""The number of samples read from a rule's time window, and how often the rule is evaluated per window."""
TREND_START_SEARCH_WINDOWS: Final = 30
"""Search range for the time at which a metric began to change, in multiples of the rule's window."""
ONSET_POINTS_PER_WINDOW: Final = 12


@dataclass(frozen=True, slots=True)
class EvaluationResult:
    """The result of one evaluation of all alert rules.

    ``is_written`` is False if another process had already written a newer evaluation. ``next_due_s`` is the
    time until the first pending alert can fire, or None if no alert is pending.
    """

    is_written: bool
    changes: int = 0
    next_due_s: float | None = None


def run(now: datetime | None = None) -> EvaluationResult:
    """Evaluate all enabled rules, and record the heartbeat of the checks."""
    now = now or timezone.now()
    started = time.monotonic()
    period_s = check_period_s()
    _record_end_of_downtime(now, period_s)
    heartbeats.record_redis_status(now)
    clusters = list(Cluster.objects.all())
    snapshots = metrics.read_snapshots(clusters, now)
    enabled_rules = list(Rule.objects.filter(enabled=True))
    rules = {}
    findings = {}
    diagnoses = {}
    for cluster in clusters:
        pk = cluster.pk
        snapshot = snapshots[cluster.pk]
        # The finish of a migration asks the user to shut RabbitMQ down, so its alerts would never be resolved.
        is_retired = not snapshot.is_reachable and MigrationState(cluster).finished
        rules[pk] = [] if is_retired else enabled_rules
        findings[pk] = _evaluate_cluster(cluster, rules[pk], snapshot, period_s)
        remove_expected(cluster, rules[pk], findings[pk], now)
        diagnoses[pk] = diagnose_findings(cluster, rules[pk], findings[pk], snapshot.at)
    with transaction.atomic():
        heartbeat = heartbeats.lock_row(heartbeats.EVALUATION)
        latest_plausible = now + timedelta(seconds=time.monotonic() - started) + leases.MAX_CLOCK_SKEW
        if now <= heartbeat.at <= latest_plausible:
            return EvaluationResult(is_written=False)
        changes: list[AlertChange] = []
        pending_delays_s: list[float] = []
        for cluster in clusters:
            alert_writer = writer.AlertWriter(cluster, rules[cluster.pk], now)
            alert_writer.write(findings[cluster.pk], diagnoses[cluster.pk])
            changes += alert_writer.changes
            pending_delays_s += alert_writer.pending_delays_s
        outbox.enqueue(changes)
        outbox.enqueue_missed()
        heartbeat.at = now
        heartbeat.save(update_fields=["at"])
        heartbeats.record(heartbeats.CHECKS, now)
    return EvaluationResult(True, len(changes), min(pending_delays_s, default=None))


def is_overdue() -> bool:
    """Return True if rules have been evaluated before, but not for several check periods."""
    now = timezone.now()
    last = heartbeats.last_time(heartbeats.EVALUATION, now)
    return last is not None and now - last > _max_pause(check_period_s())


def _record_end_of_downtime(now: datetime, period_s: float) -> None:
    last_evaluation = heartbeats.last_time(heartbeats.EVALUATION, now)
    if last_evaluation is not None:
        if now - last_evaluation <= _max_pause(period_s):
            return
        resumed = heartbeats.last_time(heartbeats.EVALUATION_RESUMED, now)
        if resumed is not None and resumed > last_evaluation:
            return  # The evaluations are failing, so the heartbeat of the checks must keep aging.
    heartbeats.record(heartbeats.EVALUATION_RESUMED, now)


def _max_pause(period_s: float) -> timedelta:
    return max(MIN_DOWNTIME_GAP, timedelta(seconds=3 * period_s))


def _evaluate_cluster(
    cluster: Cluster, rules: Iterable[Rule], snapshot: MetricsSnapshot, period_s: float
) -> dict[int, list[Finding]]:
    """Evaluate the rules for one cluster and return the results by rule ID. A rule that fails is skipped."""
    open_alerts = _load_open_alerts(cluster)
    findings: dict[int, list[Finding]] = {}
    for rule in rules:
        if rule.cluster_id not in (None, cluster.pk) or not _is_due(rule, snapshot.at, period_s):
            continue
        try:
            findings[rule.pk] = evaluate(
                rule,
                snapshot,
                open_alerts.get(rule.pk, OpenAlerts()),
                lambda window_rule, names: _read_window(cluster, window_rule, names, snapshot.at),
            )
            if rule.kind == Rule.Kind.RATE:
                findings[rule.pk] = _with_trend_start_times(
                    cluster, rule, findings[rule.pk], open_alerts.get(rule.pk, OpenAlerts()), snapshot.at
                )
        except ValueError, ArithmeticError, KeyError:
            logger.exception("Cannot evaluate rule %s for cluster %s", rule, cluster)
    return findings


def _with_trend_start_times(
    cluster: Cluster, rule: Rule, findings: list[Finding], open_alerts: OpenAlerts, at: float
) -> list[Finding]:
    """Add the time at which the metric began to change to each rule result that will create an alert."""
    names = {finding.subject for finding in findings if finding.is_met} - {
        *open_alerts.firing,
        *open_alerts.pending,
    }
    if not names:
        return findings
    start = at - TREND_START_SEARCH_WINDOWS * rule.window
    step = max(1.0, rule.window / ONSET_POINTS_PER_WINDOW)
    series = store.window(cluster.pk, rule.subject_kind, [rule.metric], start, at + step, step, names=names)
    onsets = {
        name: find_trend_start(rule, points[rule.metric], at)
        for name, points in series.items()
        if rule.metric in points
    }
    return [finding._replace(onset=onsets.get(finding.subject)) for finding in findings]


def _load_open_alerts(cluster: Cluster) -> dict[int, OpenAlerts]:
    firing: dict[int, set[str]] = defaultdict(set)
    pending: dict[int, set[str]] = defaultdict(set)
    rows = Alert.objects.filter(cluster=cluster, resolved__isnull=True)
    for rule, subject, state in rows.values_list("rule_id", "subject", "state"):
        (pending if state == Alert.State.PENDING else firing)[rule].add(subject)
    return {rule: OpenAlerts(firing[rule], pending[rule]) for rule in {*firing, *pending}}


def _is_due(rule: Rule, at: float, period_s: float) -> bool:
    """Return True if the rule must be evaluated now. Rules that read a long history are evaluated less often."""
    if not rule.needs_history and rule.kind != "absence":
        return True
    interval_s = rule.window / POINTS_PER_WINDOW
    return interval_s <= period_s or int(at // interval_s) != int((at - period_s) // interval_s)


def _read_window(cluster: Cluster, rule: Rule, names: Collection[str], at: float) -> Mapping[str, Points]:
    step = max(1.0, rule.window / POINTS_PER_WINDOW)
    series = store.window(
        cluster.pk, rule.subject_kind, [rule.metric], at - rule.lookback_s, at + step, step, names=names
    )
    return {name: points[rule.metric] for name, points in series.items() if rule.metric in points}
