"""Applies the diagnosis to the results of the queue rules, so that alerts and pages cannot disagree.

A rule finds a symptom in the metrics of all queues, which is cheap. The diagnosis then decides for the few queues
with a symptom whether it is a fault.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from itertools import chain, zip_longest
from typing import Final

from brokers.models import Cluster
from monitoring.alerts.rules.evaluate import Finding, MetricsSnapshot, Values
from monitoring.diagnosis.causes import Diagnosis
from monitoring.diagnosis.report import Report
from monitoring.diagnosis.sources import diagnose_subjects
from monitoring.models import Alert, Rule

DIAGNOSIS_INTERVAL_S: Final = 15.0
MAX_DIAGNOSIS_AGE_S: Final = 60.0
"""A cause remains valid for this long while it cannot be checked, so that a slow query does not split a group."""
MAX_DIAGNOSES: Final = 20
"""Maximum new symptoms, and maximum open alerts, that one evaluation of a cluster diagnoses."""
MAX_SYMPTOM_AGE_S: Final = 600.0
"""Symptoms that are older than this are all diagnosed equally often."""
_UNREADABLE: Final = Diagnosis("unknown", at=0.0)
"""The placeholder for a diagnosis stored by another release. The alert keeps firing, and is diagnosed first."""


class _Rotation:
    """Selects the queues without an alert that are diagnosed next.

    Healthy queues can have a symptom permanently, so a queue's turns become rarer as its symptom ages. This only
    decides the order, so each process can have its own.
    """

    def __init__(self) -> None:
        self._times: dict[tuple[str, bool], tuple[float, float]] = {}
        """When each symptom was first seen and last diagnosed. It starts again if all consumers leave."""

    def select(self, queues: Mapping[str, Values], at: float) -> list[str]:
        keys = ((subject, bool(values.get("consumers"))) for subject, values in queues.items())
        times = {key: self._times.get(key, (at - DIAGNOSIS_INTERVAL_S,) * 2) for key in keys}

        def priority(key: tuple[str, bool]) -> tuple[float, bool, int]:
            subject, has_consumers = key
            first, last = times[key]
            interval_s = min(MAX_SYMPTOM_AGE_S, max(DIAGNOSIS_INTERVAL_S, last - first))
            is_in_use = has_consumers or bool(queues[subject].get("publish_rate"))
            # Processes that have just started must not all select the same queues.
            tiebreaker = zlib.crc32(f"{at}{subject}".encode(errors="replace")[::-1])
            return abs(at - last) / interval_s, is_in_use, tiebreaker

        selected = sorted(times, key=priority, reverse=True)[:MAX_DIAGNOSES]
        self._times = times
        return [subject for subject, _ in selected]

    def mark_diagnosed(self, subjects: Container[str], at: float) -> None:
        self._times |= {key: (first, at) for key, (first, _) in self._times.items() if key[0] in subjects}


_rotations: Final[dict[int, _Rotation]] = defaultdict(_Rotation)
"""The order in which each cluster's queues are diagnosed, by cluster ID."""


def judge(
    cluster: Cluster, rules: Iterable[Rule], snapshot: MetricsSnapshot, findings: dict[int, list[Finding]]
) -> dict[str, Diagnosis]:
    """Apply the diagnoses to ``findings``, which are keyed by rule ID. Return the new diagnoses by queue."""
    rules = [rule for rule in rules if rule.needs_diagnosis and rule.pk in findings]
    rows = cluster.alerts.filter(resolved=None, clear_since=None, diagnosis__isnull=False)
    alerts = {
        (rule_id, subject): (state, report.diagnosis if (report := Report.from_json(fields)) else _UNREADABLE)
        for rule_id, subject, state, fields in rows.values_list("rule_id", "subject", "state", "diagnosis")
    }
    at = snapshot.at
    metrics = snapshot.values.get("queue", {})
    met = [(rule, finding.subject) for rule in rules for finding in findings[rule.pk] if finding.is_met]
    new = {subject: metrics.get(subject, {}) for rule, subject in met if (rule.pk, subject) not in alerts}
    ages_s = sorted(((abs(at - old.at), subject) for (_, subject), (_, old) in alerts.items()), reverse=True)
    outdated = dict.fromkeys(subject for age_s, subject in ages_s if age_s >= DIAGNOSIS_INTERVAL_S)
    # New symptoms and open alerts alternate, because the time may not suffice for all of them.
    pairs = zip_longest(_rotations[cluster.pk].select(new, at), [*outdated][:MAX_DIAGNOSES])
    diagnoses = diagnose_subjects(cluster, dict.fromkeys(filter(None, chain(*pairs))), at)
    _rotations[cluster.pk].mark_diagnosed(diagnoses, at)
    for (_, subject), (_, old) in alerts.items():
        if subject in diagnoses and diagnoses[subject].ready is None:  # A failed query changes no verdict.
            is_recent = at - old.at < MAX_DIAGNOSIS_AGE_S
            diagnoses[subject] = old if is_recent else replace(diagnoses[subject], is_fault=old.is_fault)
    for rule in rules:
        for index, finding in enumerate(findings[rule.pk]):
            if finding.is_met:
                state, previous = alerts.get((rule.pk, finding.subject), (Alert.State.PENDING, None))
                is_met = _decide(rule, diagnoses.get(finding.subject, previous), state != Alert.State.PENDING)
                findings[rule.pk][index] = finding._replace(is_met=is_met)
    return diagnoses


def _decide(rule: Rule, diagnosis: Diagnosis | None, is_firing: bool) -> bool | None:
    """Return whether the symptom found by ``rule`` raises an alert."""
    is_fault = diagnosis.is_fault if diagnosis else None
    if not rule.diagnosis_filter:
        return True
    if rule.diagnosis_filter == Rule.DiagnosisFilter.FAULT:
        return None if is_fault is None and is_firing else bool(is_fault)
    if diagnosis is None:
        return False  # The queue waits for its turn. A diagnosis that fails has the cause "unknown" instead.
    if rule.diagnosis_filter == Rule.DiagnosisFilter.UNLESS_HEALTHY:
        return is_fault is not False
    return not diagnosis.is_retried or diagnosis.cause == "retry_loop"
