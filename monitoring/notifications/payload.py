"""The JSON payload of a notification, fixed at enqueue time and sent to webhooks unchanged.

``docs/guides/notifications.md`` documents the format. Increment ``VERSION`` when its meaning changes.
"""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from django.conf import settings
from django.urls import reverse
from django.utils.translation import override

from brokers.domain.types import CONSOLE_VHOST
from brokers.framework.live.locale import without_prefix
from brokers.text.naming import escape_for_storage
from monitoring.alerts.descriptions import describe
from monitoring.alerts.rules.affected import names_of
from monitoring.alerts.views import runbooks
from monitoring.alerts.views.remedies import remedies_for
from monitoring.alerts.views.rule_descriptions import format_rule_value, rule_name
from monitoring.diagnosis.report import Report
from monitoring.models import Alert, AlertChange, Rule
from monitoring.timeseries.subject import queue_of_subject

VERSION: Final = 1
FIRING: Final = "firing"
ESCALATED: Final = "escalated"
RESOLVED: Final = "resolved"
TEST: Final = "test"
MAX_RELATED: Final = 10
RULES_WITH_RECOVERY: Final = ("messages-discarded", "dead-letters-arriving", "messages-failing")
"""The rules whose runbooks have recovery steps. A diagnosis replaces only the first step of those."""
_FIRST_STEP: Final = re.compile(r"\A1\. .*?(?=\n2\. )", re.DOTALL)
_PLACEHOLDER: Final = re.compile(r"\b(?:CLUSTER|NODE|VHOST|DEAD-LETTER-QUEUE|QUEUE)\b")


def absolute_url(path: str) -> str:
    """Return ``path`` as an absolute URL under ``MQ_BASE_URL``, whose path replaces the request's prefix."""
    return settings.MQ_BASE_URL.rstrip("/") + without_prefix(path)


def labels_of(alert: Alert) -> dict[str, str]:
    """Return the labels that routes match: the alert's own, plus ``cluster``, ``rule`` and ``kind``."""
    custom = {str(name): str(value) for name, value in alert.labels.items()}
    return {**custom, "cluster": alert.cluster.slug, "rule": alert.rule.slug, "kind": alert.subject_kind}


@override("en")
def for_change(
    change: AlertChange,
    *,
    escalated: bool = False,
    is_firing_undelivered: bool = False,
    is_late: bool = False,
) -> dict[str, Any]:
    """Build the notification payload for an alert's state change.

    ``is_firing_undelivered`` means that the alert was resolved before its firing
    notification was sent. An escalation or a late notification is created some time after the change, so it has
    the alert's current text.
    """
    alert = change.alert
    return {
        "event": ESCALATED if escalated else str(change.state),
        "at": _format_time(change.at),
        "text": alert.text if escalated or is_late else change.text,
        "firing_undelivered": is_firing_undelivered,
        "alert": {
            "id": alert.pk,
            "url": absolute_url(reverse("alert", args=(alert.cluster.slug, alert.pk))),
            "severity": alert.severity,
            "cluster": {"slug": alert.cluster.slug, "name": alert.cluster.name},
            "subject": {"kind": alert.subject_kind, "name": alert.subject},
            "rule": {
                "slug": alert.rule.slug,
                "name": alert.rule.name,
                "runbook": absolute_url(reverse("runbook", args=(alert.rule.slug,))),
            },
            "labels": labels_of(alert),
            "affected": names_of(alert.affected),
            "value": alert.value,
            "fired_value": alert.fired_value,
            "fired_value_text": None
            if alert.fired_value is None
            else format_rule_value(alert.rule, alert.fired_value),
            "diagnosis": report.as_json() if (report := Report.from_json(alert.diagnosis)) else None,
            "problem": describe(alert, as_fired=True),
            "related": list_related(alert),
            **_guidance(alert),
            "started": _format_time(alert.since),
            "resolved": _format_time(alert.resolved),
        },
    }


def for_test(text: str, at: datetime) -> dict[str, Any]:
    """Build the payload of a test notification."""
    return {"event": TEST, "at": _format_time(at), "text": text, "firing_undelivered": False, "alert": None}


def list_related(alert: Alert) -> list[dict[str, Any]]:
    """Return the alerts that ``alert`` has caused by rule: their number, and the first subjects."""
    subjects: dict[Rule, list[str]] = defaultdict(list)
    effects = alert.effects.exclude(subject__startswith=f"{CONSOLE_VHOST}: ")
    # The other queues of a failed application get no notification, so they are named even before they fire.
    effects = effects.exclude(fired=None, **({"subject": alert.subject} if alert.queue else {}))
    for effect in effects.select_related("rule").order_by("subject"):
        subjects[effect.rule].append(effect.subject)
    return [
        {
            "rule": rule.slug,
            "name": rule_name(rule),
            "count": len(names),
            "subjects": [name for name in dict.fromkeys(names) if name][:MAX_RELATED],
        }
        for rule, names in subjects.items()
    ]


def _guidance(alert: Alert) -> dict[str, Any]:
    """Return the probable cause and what to do, and links to the pages for it."""
    if alert.resolved:
        return {"cause": "", "action": "", "links": []}
    subject = {"kind": alert.subject_kind, "name": alert.subject}
    cause, action = advise(alert.rule.slug, alert.cluster.slug, subject, Report.from_json(alert.diagnosis))
    links = [
        {"text": str(link.text), "url": absolute_url(link.href)}
        for link in remedies_for(alert, alert.cluster.slug)
    ]
    return {"cause": cause or alert.rule.description, "action": action, "links": links}


def advise(slug: str, cluster: str, subject: Mapping[str, str], report: Report | None) -> tuple[str, str]:
    """Return the probable cause and the action in the active language, from the diagnosis or the runbook.

    ``slug`` identifies the rule, and ``subject`` has the ``kind`` and ``name`` of the alert's subject.
    """
    runbook = runbooks.find(slug)
    causes, action = (runbook.causes, runbook.mitigation) if runbook else ("", "")
    explanation = (
        report.explain(is_about_dead_letters=slug == "dead-letters-arriving") if report else ("", "")
    )
    cause, advice = map(to_printable, explanation)
    if report and advice:
        has_recovery = slug in RULES_WITH_RECOVERY and report.diagnosis.cause != "retry_loop"
        action = _FIRST_STEP.sub(lambda _: f"1. {advice}", action) if has_recovery else advice
    names = {"CLUSTER": cluster}
    if subject["kind"] == "node":
        names["NODE"] = subject["name"]
    elif subject["kind"] == "queue":
        names["VHOST"], names["QUEUE"] = map(escape_for_storage, queue_of_subject(subject["name"]))
    if report and report.diagnosis.dead_letter_queues:
        names["DEAD-LETTER-QUEUE"] = report.diagnosis.dead_letter_queues[0]
    arguments = {placeholder: shlex.quote(name) for placeholder, name in names.items() if _can_paste(name)}
    return cause or causes, _PLACEHOLDER.sub(lambda match: arguments.get(match[0], match[0]), action)


def _can_paste(name: str) -> bool:
    """Return True if quoting makes ``name`` safe in a command that a user copies from a notification.

    A terminal acts on control characters, a backtick ends the Markdown code span, a backslash escapes the closing
    quote in fish, and a leading hyphen makes the name an option.
    """
    return name.isprintable() and not name.startswith("-") and not {"`", "\\"} & set(name)


def to_printable(text: str) -> str:
    """Replace control characters, with which a name that a client chose could forge lines of a notification."""
    return "".join(character if character.isprintable() else " " for character in text)


def _format_time(at: datetime | None) -> str | None:
    return None if at is None else at.isoformat(timespec="milliseconds")
