"""Template tags and filters for alerts, which let ``brokers`` pages show them without importing them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from zoneinfo import ZoneInfo

from django import template
from django.urls import reverse
from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import get_language
from django.utils.translation import gettext as _

from brokers.framework.live.charts import Annotation, Chart
from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.framework.live.table import PAGE_SIZE
from brokers.framework.live.watcher import get_state
from brokers.models import Cluster
from monitoring.alerts.descriptions import describe, describe_end
from monitoring.alerts.views import filters
from monitoring.alerts.views.problem_list import ProblemList, list_problems
from monitoring.alerts.views.rows import AlertRow, build_alert_url
from monitoring.alerts.views.rule_descriptions import (
    condition,
    format_labels,
    format_metric_value,
    format_rule_value,
    rule_name,
    scope,
)
from monitoring.models import Alert, MaintenanceWindow, Rule
from monitoring.models.alerts import Severity, Suppression
from monitoring.timeseries.subject import subject_of_queue
from monitoring.timeseries.views.events import (
    CollapsedEvents,
    TimelineEntry,
    collapse_minor_events,
    time_of,
    timeline_until,
)

register = template.Library()
for formatter in (condition, format_metric_value, rule_name, scope, format_rule_value):
    register.filter(formatter.__name__, formatter)

TONES: Final[dict[str, str]] = {Severity.CRITICAL: "bad", Severity.WARNING: "warn", Severity.INFO: "plain"}
SYMBOLS: Final = {"bad": "■", "warn": "▲", "plain": "●"}
MAX_SUBJECT_ROWS: Final = 5
MAX_TIMELINE_ENTRIES: Final = 12


@register.filter
def alert_text(alert: Alert) -> str:
    """Return the alert's text in the active language. The stored text is English."""
    if alert.status == "recovering":
        return describe_end(alert)  # The stored text repeats the status, which pages show as a badge.
    if (get_language() or "en").startswith("en"):
        return alert.text
    return describe(alert)


@register.filter
def rule_description(rule: Rule) -> str:
    """Return the rule's description, translated if the rule is built in."""
    return str(_(rule.description)) if rule.builtin and rule.description else rule.description


@register.filter
def firing_duration(alert: Alert) -> float | None:
    """Return the seconds for which the alert fired or has been firing, or None if it never fired."""
    if alert.fired is None:
        return None
    return ((alert.resolved or timezone.now()) - alert.fired).total_seconds()


@register.filter
def suppression_scope(suppression: Suppression) -> str:
    """Describe the scope of a silence or maintenance window."""
    kind_label = str(suppression.get_subject_kind_display()) if suppression.subject_kind else _("any subject")
    parts = [kind_label if suppression.subject == "*" else f"{kind_label} {suppression.subject}"]
    if getattr(suppression, "is_expected", False):
        parts = [_("Expected for {name}").format(name=suppression.subject)]
    rule = getattr(suppression, "rule", None)
    if rule is not None:
        parts.append(rule_name(rule))
    if suppression.labels:
        parts.append(format_labels(suppression.labels))
    if suppression.cluster_id is None:
        parts.append(_("on all clusters"))
    return ", ".join(parts)


@register.filter
def window_schedule(window: MaintenanceWindow) -> str:
    """Describe the schedule of a maintenance window in its own time zone."""
    zone = ZoneInfo(window.zone)
    starts = window.starts.astimezone(zone)
    ends = window.ends.astimezone(zone)
    is_same_day = starts.date() == ends.date()
    if window.weekly:
        return _("every {day} {start} to {end} ({zone})").format(
            day=date_format(starts, "l"),
            start=f"{starts:%H:%M}",
            end=f"{ends:%H:%M}" if is_same_day else f"{date_format(ends, 'l')} {ends:%H:%M}",
            zone=window.zone,
        )
    return _("{start} to {end} ({zone})").format(
        start=f"{starts:%Y-%m-%d %H:%M}",
        end=f"{ends:%H:%M}" if is_same_day else f"{ends:%Y-%m-%d %H:%M}",
        zone=window.zone,
    )


@register.simple_tag(takes_context=True)
def problem_list(context: template.Context, cluster: Cluster) -> ProblemList:
    """Return the current problems. Pages that are not live have no ``state``."""
    page = context.get("page")
    page = page if isinstance(page, Page) else None
    state = context.get("state")
    if not isinstance(state, State):
        state = page.state if page else get_state(cluster)
    return list_problems(cluster, state, page)


def _cached[T](context: template.Context, key: object, compute: Callable[[], T]) -> T:
    """Return ``compute()``, cached on a live page, which renders several times per second."""
    page = context.get("page")
    return page.memoize(key, compute) if isinstance(page, Page) else compute()


@register.simple_tag
def alert_url(cluster: Cluster, alert: Alert) -> str:
    return build_alert_url(cluster, alert)


@register.simple_tag(takes_context=True)
def recent_timeline(context: template.Context, cluster: Cluster) -> list[TimelineEntry | CollapsedEvents]:
    """Return the latest timeline entries, newest first."""
    entries = _cached(context, "recent timeline", lambda: timeline_until(cluster, None, PAGE_SIZE))
    return collapse_minor_events(entries)[:MAX_TIMELINE_ENTRIES]


@register.simple_tag(takes_context=True)
def with_alert_annotations(context: template.Context, chart: Chart, cluster: Cluster) -> Chart:
    """Return ``chart`` annotated with the recent warning and critical alerts."""
    return chart.with_annotations(
        Annotation(
            time_of(alert).timestamp(),
            alert_text(alert),
            reverse("alert", args=(cluster.slug, alert.pk)),
            tone,
        )
        for alert in _recent_alerts(context, cluster)
        if (tone := TONES[Severity(alert.severity)]) != "plain"
    )


def _recent_alerts(context: template.Context, cluster: Cluster) -> list[Alert]:
    return _cached(
        context, "recent alerts", lambda: list(filters.history(cluster, {})[:MAX_TIMELINE_ENTRIES])
    )


@register.simple_tag(takes_context=True)
def subject_rows(context: template.Context, cluster: Cluster, kind: str, subject: str) -> list[AlertRow]:
    """Return the rows of the open alerts of one node or queue."""

    def read_rows() -> list[AlertRow]:
        alerts = filters.open_for_subject(cluster, kind, subject)[:MAX_SUBJECT_ROWS]
        return [AlertRow(cluster, context["state"], filters.AlertGroup(alert)) for alert in alerts]

    return _cached(context, (kind, subject), read_rows)


@register.simple_tag
def queue_subject(vhost: str, name: str) -> str:
    """Return the subject name of a queue, as used in alerts."""
    return subject_of_queue(vhost, name)


@register.filter
def severity_tone(severity: str) -> str:
    """Return the CSS color class ("bad", "warn" or "plain") for a severity or an ``Alert.status``."""
    return TONES.get(severity, "plain")


@register.filter
def severity_symbol(status: str) -> str:
    """Return the symbol that conveys a severity without relying on color. It is hollow for any other status."""
    return SYMBOLS[TONES[status]] if status in TONES else "○"


@register.filter
def class_name(value: object) -> str:
    """Return the name of the class of ``value``, for lists that mix alerts, events and operations."""
    return type(value).__name__
