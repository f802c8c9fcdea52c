"""Builds the text of an alert."""

from __future__ import annotations

from typing import Final

import msgspec
from django.utils.translation import gettext as _
from django.utils.translation import override

from brokers.domain.refusals import Refusal
from brokers.domain.types import ResourceOwner
from brokers.framework.live.client_texts import advise_on_refusal, describe_refusal
from brokers.framework.live.owners import describe_owner, get_advice
from brokers.text.client_data import redact_client_data
from brokers.text.formatting import duration, size
from monitoring.alerts.rules.affected import names_of, reasons_of
from monitoring.alerts.rules.defaults import BUILTIN_RULES, BuiltinRule
from monitoring.alerts.views.rule_descriptions import condition, format_rule_value, rule_name
from monitoring.diagnosis.report import Report
from monitoring.models import Alert, Rule

MAX_NAMES: Final = 10
MAX_OWNERS: Final = 3
MAX_REFUSALS: Final = 3


def describe(alert: Alert, *, as_fired: bool = False) -> str:
    """Return the text of ``alert`` in the active language, with the affected objects.

    With ``as_fired``, a recovering alert describes its problem, as a resolved one does.
    """
    rule = alert.rule
    if alert.resolved is None and alert.clear_since is None:
        problem = _with_names(describe_problem(rule, alert.subject, alert.value), alert)
        report = Report.from_json(alert.diagnosis)
        cause = report.explain(is_about_dead_letters=rule.metric == "dead_letter_rate")[0] if report else ""
        # A rule that tests for missing consumers already states that cause.
        is_stated = (rule.only_metric, rule.only_comparison) == ("consumers", "below")
        return f"{problem} {cause}" if cause and not is_stated else problem
    if alert.resolved is None and not as_fired:
        return _("Recovering: {summary}").format(summary=describe_end(alert))
    # The current value is normal, so only the value at which the alert fired describes the problem.
    return _with_names(describe_problem(rule, alert.subject, alert.fired_value), alert)


def describe_end(alert: Alert) -> str:
    """Describe an alert whose condition has ended, with the current value and not the one at which it fired."""
    subject = alert.subject or ", ".join(names_of(alert.affected)[:MAX_NAMES])
    text = _("{alert} ended after {time}.").format(
        alert=f"{rule_name(alert.rule)} ({subject})" if subject else rule_name(alert.rule),
        time=duration(((alert.clear_since or alert.changed) - alert.since).total_seconds()),
    )
    default = _builtin_rule_of(alert.rule)
    if alert.value is None or not alert.clear_since or (default and "{value}" not in default.message):
        return text
    return _("{summary} The value is now {value}.").format(
        summary=text, value=format_rule_value(alert.rule, alert.value)
    )


def list_owners(alert: Alert) -> list[ResourceOwner]:
    return msgspec.convert(alert.owners or [], list[ResourceOwner])


def list_alert_refusals(alert: Alert) -> list[Refusal]:
    """Return the refusals that ``alert`` reports, newest target first."""
    names = names_of(alert.affected) if alert.rule.metric == "recurring_refusals" else []
    reasons = reasons_of(alert.affected)
    # If the rule's metric was edited, the alert can still have the plain reasons of other objects.
    encoded = [text for name in names if (text := reasons.get(name, "")).startswith('[{"user"')]
    return [refusal for text in encoded for refusal in msgspec.json.decode(text, type=list[Refusal])]


def _with_names(text: str, alert: Alert) -> str:
    if owners := list_owners(alert)[:MAX_OWNERS]:
        listed = ", ".join(f"{describe_owner(owner)} ({size(owner.bytes)})" for owner in owners)
        text = _("{problem} Largest owners: {owners}.").format(problem=text, owners=listed)
        return text if alert.resolved or alert.clear_since else f"{text} {get_advice(owners[0])}"
    if not (names := names_of(alert.affected)):
        return text
    if refusals := list_alert_refusals(alert):
        for refusal in refusals[:MAX_REFUSALS]:
            advice = "" if alert.resolved or alert.clear_since else advise_on_refusal(refusal)
            text = f"{text} {describe_refusal(refusal)} {advice}".rstrip()
        if len(refusals) <= MAX_REFUSALS:
            return text
    else:
        reasons = reasons_of(alert.affected)
        names = [
            f"{name} ({redact_client_data(reasons[name])})" if name in reasons else name for name in names
        ]
    listed = ", ".join(names[:MAX_NAMES]) + (", …" if len(names) > MAX_NAMES else "")
    return _("{problem} Affected: {names}.").format(problem=text, names=listed)


def _builtin_rule_of(rule: Rule) -> BuiltinRule | None:
    """Return the built-in rule that provides the alert text for ``rule``, or None for a custom rule."""
    default = BUILTIN_RULES.get(rule.slug) if rule.builtin else None
    return (
        default if default and (default.rule.kind, default.rule.metric) == (rule.kind, rule.metric) else None
    )


def describe_problem(rule: Rule, subject: str, value: float | None) -> str:
    """Describe the problem with ``subject`` in the active language and time zone."""
    default = _builtin_rule_of(rule)
    if default is not None and default.at_limit_message and value is not None and value < 1:
        return _(default.at_limit_message).format(subject=subject)
    if default is not None and (value is not None or "{value}" not in default.message):
        return _(default.message).format(subject=subject, value=format_rule_value(rule, value))
    name = _(rule.name) if rule.builtin else rule.name
    label = f"{subject}: {name}" if subject else str(name)
    if value is None:
        return f"{label}."
    return _("{alert}: {value} ({condition}).").format(
        alert=label, value=format_rule_value(rule, value), condition=condition(rule)
    )


def stored_text(alert: Alert) -> str:
    """Return the value for ``alert.text``, which is English whatever the active language is."""
    with override("en"):
        return describe(alert)
