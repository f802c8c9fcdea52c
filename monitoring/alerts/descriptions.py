"""Builds the text of an alert."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from django.utils.timezone import localtime
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, override

from brokers.utils.formatting import duration, number, rate
from monitoring.alerts.rules.affected import names_of
from monitoring.alerts.rules.backlog import Backlog
from monitoring.alerts.rules.defaults import BUILTIN_RULES, BuiltinRule
from monitoring.alerts.views.rule_descriptions import condition, format_rule_value
from monitoring.models import Alert, Rule

MAX_NAMES: Final = 10


def describe(alert: Alert) -> str:
    """Return the text of ``alert`` in the active language, with the affected objects."""
    rule = alert.rule
    if alert.resolved is None and alert.clear_since is None:
        return _with_names(describe_problem(rule, alert.subject, alert.value, alert.backlog), alert)
    # The current value is normal, so only the value at which the alert fired describes the problem.
    problem = _with_names(describe_problem(rule, alert.subject, alert.fired_value), alert)
    if alert.resolved is not None:
        return problem
    default = _builtin_rule_of(rule)
    if alert.value is None or (default is not None and "{value}" not in default.message):
        return _("Recovering. When it fired: {problem}").format(problem=problem)
    return _("Recovering (now {value}). When it fired: {problem}").format(
        value=format_rule_value(rule, alert.value), problem=problem
    )


def _with_names(text: str, alert: Alert) -> str:
    if not (names := names_of(alert.affected)):
        return text
    listed = ", ".join(names[:MAX_NAMES]) + (", …" if len(names) > MAX_NAMES else "")
    return _("{problem} Affected: {names}.").format(problem=text, names=listed)


def _builtin_rule_of(rule: Rule) -> BuiltinRule | None:
    """Return the built-in rule that provides the alert text for ``rule``, or None for a custom rule."""
    default = BUILTIN_RULES.get(rule.slug) if rule.builtin else None
    return (
        default if default and (default.rule.kind, default.rule.metric) == (rule.kind, rule.metric) else None
    )


def describe_problem(rule: Rule, subject: str, value: float | None, backlog: Backlog | None = None) -> str:
    """Describe the problem with ``subject`` in the active language and time zone."""
    if backlog is not None:
        return _("{subject}: {explanation}.").format(subject=subject, explanation=_describe_backlog(backlog))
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


def _describe_backlog(backlog: Backlog) -> str:
    """Describe why a queue is growing and what the consequence is."""
    parts = [
        _("{inflow}/s in, {outflow}/s out").format(
            inflow=_format_rate(backlog["inflow"]), outflow=_format_rate(backlog["outflow"])
        )
    ]
    if (consumers := backlog.get("consumers")) is not None:
        consumers_text = ngettext("1 consumer", "{count} consumers", consumers).format(
            count=number(consumers)
        )
        parts.append(consumers_text if consumers else _("no consumers"))
    if (processing_time_s := backlog.get("processing_time_s")) is not None:
        parts.append(_("{time} per message").format(time=duration(processing_time_s)))
    needed = (
        ngettext(
            "needs {count} more consumer", "needs {count} more consumers", backlog["consumers_needed"]
        ).format(count=number(backlog["consumers_needed"]))
        if "consumers_needed" in backlog
        else ""
    )
    if "full_at" in backlog:
        at = localtime(datetime.fromtimestamp(backlog["full_at"], UTC))
        limit_text = _("the limit will be reached at {time}").format(time=f"{at:%H:%M %Z}")
        outlook = (
            _("{needed}, or {consequence}").format(needed=needed, consequence=limit_text)
            if needed
            else limit_text
        )
    elif needed:
        outlook = _("{needed}; estimated wait time {time}").format(
            needed=needed, time=duration(backlog["wait"])
        )
    else:
        outlook = ngettext("1 message ready", "{count} messages ready", backlog["ready"]).format(
            count=number(backlog["ready"])
        )
    return f"{', '.join(parts)}; {outlook}"


def _format_rate(value: float) -> str:
    """Format a message rate. Low rates keep two significant digits, because a rule can fire at 0.02/s."""
    return f"{value:.2g}" if 0.001 <= value < 1 else rate(value)


def stored_text(alert: Alert) -> str:
    """Return the value for ``alert.text``, which is English whatever the active language is."""
    with override("en"):
        return describe(alert)
