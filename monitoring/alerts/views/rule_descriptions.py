"""Describes rules as text, such as "Ready above 10,000 for 5 min"."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.text.formatting import UNKNOWN, duration, millis, number, percent, rate, size
from monitoring.models import Rule
from monitoring.models.alerts import SubjectKind
from monitoring.timeseries.metric import FLOW_METRICS, METRICS, Unit

ABOVE: Final = Rule.Comparison.ABOVE
FORECAST_NEVER_S: Final = 315_360_000.0
"""Ten years. A longer forecast is shown as "never"."""

SUBJECT_KIND_PLURALS: Final = {
    SubjectKind.CLUSTER: lazy("the cluster"),
    SubjectKind.NODE: lazy("nodes"),
    SubjectKind.QUEUE: lazy("queues"),
    SubjectKind.CONSOLE: lazy("console services"),
}


UNIT_LABELS: Final[dict[Unit, str | Promise]] = {
    "messages": lazy("messages"),
    "messages/s": lazy("messages per second"),
    "bytes": lazy("bytes"),
    "bytes/s": lazy("bytes per second"),
    "seconds": lazy("seconds"),
    "days": lazy("days"),
    "ms": lazy("milliseconds"),
    "share": lazy("ratio from 0 to 1"),
    "count": lazy("count"),
    "count/s": lazy("count per second"),
    "flag": lazy("0 or 1"),
    "entries": lazy("log entries"),
}
"""The label of each unit, shown next to thresholds."""


UNIT_FORMATTERS: Final[Mapping[str, Callable[[float], str]]] = {
    "bytes": size,
    "bytes/s": lambda value: f"{size(value)}/s",
    "seconds": duration,
    "days": lambda value: duration(value * 86_400),
    "ms": millis,
    "share": percent,
    "messages/s": lambda value: f"{rate(value)}/s",
    "count/s": lambda value: f"{value:.3g}/s",
}
"""Formats the values of each unit. Other units are shown as plain numbers."""
BELOW: Final = Rule.Comparison.BELOW
CONDITION_TEXTS: Final[dict[tuple[str, str, float | None], str | Promise]] = {
    ("heartbeat_age", ABOVE, None): lazy("No heartbeat for more than {value}"),
    ("oldest_age", ABOVE, None): lazy("Oldest message older than {value}"),
    ("wait", ABOVE, None): lazy("Estimated wait time above {value}"),
    ("consumers", ABOVE, 0): lazy("Consumers are connected"),
    ("consumers", BELOW, 1): lazy("No consumers are connected"),
    ("ready", ABOVE, None): lazy("More than {value} ready messages"),
    ("dead_letter_rate", ABOVE, 0): lazy("Messages are dead-lettered"),
    ("redeliver_share", ABOVE, None): lazy("Redelivery ratio above {value}"),
    ("redeliver_rate", ABOVE, None): lazy("Redelivery rate above {value}"),
    ("limit_share", ABOVE, None): lazy("Length limit usage above {value}"),
    ("paused", ABOVE, 0): lazy("Paused"),
    ("paused_indefinitely", ABOVE, 0): lazy("Paused without an end time"),
    ("breaker_open", ABOVE, 0): lazy("Circuit breaker open"),
    ("has_leader", BELOW, None): lazy("No leader"),
    ("quorum", BELOW, None): lazy("No quorum"),
    ("replicas_missing", ABOVE, 0): lazy("Replicas are missing"),
    ("queues_at_risk", ABOVE, 0): lazy("Queues have a single point of failure"),
    ("replica_lag_seconds", ABOVE, None): lazy("Replica lag above {value}"),
    ("up", BELOW, None): lazy("Not running"),
    ("reachable", BELOW, None): lazy("Unreachable"),
    ("memory_share", ABOVE, None): lazy("Memory limit usage above {value}"),
    ("disk_left_share", BELOW, None): lazy("Less than {value} of free disk space above the limit"),
    ("fsync_ms", ABOVE, None): lazy("Fsync latency above {value}"),
    ("clock_skew", ABOVE, None): lazy("Clock skew above {value}"),
    ("certificate_days", BELOW, None): lazy("Certificate expires within {value}"),
    ("archive_lag", ABOVE, None): lazy("Archive lag above {value}"),
    ("standby_connected", ABOVE, 0): lazy("Sites are in contact"),
    ("standby_connected", BELOW, None): lazy("No contact between the sites"),
    ("standby_promotable", BELOW, None): lazy("Standby not promotable"),
    ("site_fenced", ABOVE, 0): lazy("Site is fenced"),
    ("site_blocked", ABOVE, 0): lazy("Blocked by the lag limit"),
    ("backup_overdue", ABOVE, None): lazy("Backup more than {value} overdue"),
    ("backup_unverified", ABOVE, None): lazy("No backup verified for more than {value}"),
}
"""Readable text for common rule conditions, by (metric, comparison, threshold). None matches any threshold."""


def unit_of(metric: str) -> str:
    """Return the unit of ``metric``, or "count" if the metric is unknown."""
    definition = METRICS.get(metric)
    return definition.unit if definition is not None else "count"


def rule_name(rule: Rule) -> str:
    """Return the rule's name, translated if the rule is built in."""
    return _(rule.name) if rule.builtin else rule.name


def metric_title(metric: str) -> str:
    definition = METRICS.get(metric)
    return str(definition.title) if definition is not None else metric


def format_metric_value(value: float | None, metric: str) -> str:
    if value is None:
        return UNKNOWN
    unit = unit_of(metric)
    if unit == "flag":
        return _("yes") if value else _("no")
    if unit in UNIT_FORMATTERS:
        return str(UNIT_FORMATTERS[unit](value))
    return str(number(round(value))) if value == round(value) else f"{value:,.2f}"


def format_rule_value(rule: Rule, value: float | None) -> str:
    """Format a rule's measured value: per second for a rate, or as the time left for a forecast."""
    if value is None:
        return UNKNOWN
    match rule.kind:
        case Rule.Kind.RATE:
            return _("{amount} per second").format(amount=format_metric_value(value, rule.metric))
        case Rule.Kind.FORECAST:
            return _("never") if value >= FORECAST_NEVER_S else str(duration(value))
        case Rule.Kind.ABSENCE:
            return str(duration(value))
        case _:
            return format_metric_value(value, rule.metric)


def condition(rule: Rule) -> str:
    """Describe the condition of ``rule``, without its scope."""
    text = _describe_main_condition(rule)
    if rule.only_metric and rule.only_comparison:
        text = _("{condition} while {other}").format(
            condition=text,
            other=_lower_first(
                _describe_comparison(rule.only_metric, rule.only_comparison, rule.only_threshold)
            ),
        )
    if rule.duration:
        text = _("{condition} for {time}").format(condition=text, time=duration(rule.duration))
    return text


def scope(rule: Rule) -> str:
    """Describe the subjects that ``rule`` applies to."""
    subjects = str(SUBJECT_KIND_PLURALS[SubjectKind(rule.subject_kind)])
    if rule.subject_kind == SubjectKind.CLUSTER:
        return subjects
    if rule.subject_kind == SubjectKind.CONSOLE and rule.scope != "*":
        return _("console service {name}").format(name=rule.scope)
    text = (
        subjects
        if rule.scope == "*"
        else _("{subjects} {pattern}").format(subjects=subjects, pattern=rule.scope)
    )
    if rule.excluded:
        text = _("{subjects} except {pattern}").format(subjects=text, pattern=rule.excluded)
    return text


def _describe_main_condition(rule: Rule) -> str:
    title = metric_title(rule.metric)
    time = duration(rule.window)
    match rule.kind:
        case Rule.Kind.ABSENCE:
            return _("no data for {metric} for {time}").format(metric=title, time=time)
        case Rule.Kind.RATE:
            template = (
                _("{metric} growing by more than {amount} per second over {time}")
                if rule.comparison == ABOVE
                else _("{metric} growing by less than {amount} per second over {time}")
            )
            return template.format(
                metric=title, amount=format_metric_value(rule.threshold, rule.metric), time=time
            )
        case Rule.Kind.FORECAST:
            if rule.metric == "limit_share":
                return _("Limit predicted to be reached within {left}, based on the last {time}").format(
                    left=duration(rule.threshold), time=time
                )
            return _("{metric} predicted to reach {limit} within {left}, based on the last {time}").format(
                metric=title,
                limit=_("its limit") if rule.limit is None else format_metric_value(rule.limit, rule.metric),
                left=duration(rule.threshold),
                time=time,
            )
        case _:
            return _describe_comparison(rule.metric, rule.comparison, rule.threshold)


def _describe_comparison(metric: str, comparison: str, threshold: float | None) -> str:
    phrase = CONDITION_TEXTS.get((metric, comparison, threshold)) or CONDITION_TEXTS.get(
        (metric, comparison, None)
    )
    if phrase is not None:
        return str(phrase).format(value=format_metric_value(threshold, metric))
    title = metric_title(metric)
    if metric in FLOW_METRICS and comparison == ABOVE and threshold == 0:
        return title  # The metric exists only during a problem.
    if unit_of(metric) == "flag":
        return title if comparison == ABOVE else _("{metric}: no").format(metric=title)
    template = _("{metric} above {value}") if comparison == ABOVE else _("{metric} below {value}")
    return template.format(metric=title, value=format_metric_value(threshold, metric))


def _lower_first(text: str) -> str:
    """Lowercase the first letter for use within a sentence, unless it starts an abbreviation."""
    return text if text[1:2].isupper() else text[:1].lower() + text[1:]


def format_labels(labels: dict[str, Any]) -> str:
    """Format labels in their input syntax: team=payments, area=orders."""
    return ", ".join(f"{name}={value}" for name, value in sorted(labels.items()))
