"""Builds the text of an alert."""

from __future__ import annotations

from typing import Final

import msgspec
from django.utils.translation import gettext as _
from django.utils.translation import override

from brokers.domain.types import ResourceOwner
from brokers.framework.live.owners import describe_owner, get_advice
from brokers.text.client_data import redact_client_data
from brokers.text.formatting import duration, size
from monitoring.alerts.rules.affected import names_of, reasons_of
from monitoring.alerts.rules.defaults import BUILTIN_RULES, BuiltinRule
from monitoring.alerts.views.rule_descriptions import condition, format_rule_value, rule_name
from monitoring.diagnosis.report import Report
from monitoring.flows.problems import decode_problem
from monitoring.flows.texts import Explanation
from monitoring.models import Alert, Rule
from monitoring.timeseries.metric import FLOW_METRICS

MAX_NAMES: Final = 10
MAX_OWNERS: Final = 3


def describe(alert: Alert, *, as_fired: bool = False) -> str:
    """Return the text of ``alert`` in the active language, with the affected objects.

    With ``as_fired``, a recovering alert describes its problem, as a resolved one does.
    """
    rule = alert.rule
    is_current = alert.resolved is None and alert.clear_since is None
    if not (is_current or as_fired or alert.resolved):
        return _("Recovering: {summary}").format(summary=describe_end(alert))
    explanation = explain(alert)
    if explanation is not None and explanation.problem.metric == rule.metric and rule.builtin:
        return explanation.text
    if explanation is None and rule.metric in FLOW_METRICS and alert.text:
        return alert.text  # An earlier release has raised the alert, with the value of another metric.
    # After a recovery, only the value at which the alert fired describes the problem.
    text = _with_names(
        describe_problem(rule, alert.subject, alert.value if is_current else alert.fired_value), alert
    )
    # A rule that tests for missing consumers already states that cause.
    is_stated = (rule.only_metric, rule.only_comparison) == ("consumers", "below")
    cause = (
        find_cause(explanation, Report.from_json(alert.diagnosis))[0] if is_current and not is_stated else ""
    )
    return f"{text} {cause}".rstrip()


def explain(alert: Alert) -> Explanation | None:
    """Return the texts of the alert's flow, or None if it is not about the problem of one."""
    problem = decode_problem(alert.problem)
    return None if problem is None else Explanation(problem, Report.from_json(alert.diagnosis))


def find_cause(explanation: Explanation | None, report: Report | None) -> tuple[str, str]:
    """Return the cause and the advice that belong to one alert. Each is empty if there is no evidence for it."""
    if explanation is not None:
        return explanation.cause, explanation.advice
    return (report.cause_summary, report.cause_advice) if report and report.has_cause else ("", "")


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


def _with_names(text: str, alert: Alert) -> str:
    if owners := list_owners(alert)[:MAX_OWNERS]:
        listed = ", ".join(f"{describe_owner(owner)} ({size(owner.bytes)})" for owner in owners)
        text = _("{problem} Largest owners: {owners}.").format(problem=text, owners=listed)
        return text if alert.resolved or alert.clear_since else f"{text} {get_advice(owners[0])}"
    if not (names := names_of(alert.affected)):
        return text
    reasons = reasons_of(alert.affected)
    # Release 1.0.0 has stored refusals as JSON.
    reasons = {name: reason for name, reason in reasons.items() if not reason.startswith('[{"user"')}
    names = [f"{name} ({redact_client_data(reasons[name])})" if name in reasons else name for name in names]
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
        message = default.singular_message if value == 1 and default.singular_message else default.message
        return _(message).format(subject=subject, value=format_rule_value(rule, value))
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
