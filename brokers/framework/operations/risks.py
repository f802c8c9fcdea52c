"""Describes effects, and derives risks from them. The framework refuses a plan until its risks are accepted."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from brokers.adapters.republishing import Alteration, describe_alteration
from brokers.domain.counts import Count
from brokers.domain.effects import Action, Effect, Kind, merge_subjects, side_effect
from brokers.framework.operations.parameters import Parameters, RiskType
from brokers.text import plurals
from brokers.text.translatable import format_plural, gettext_noop, join_texts
from brokers.text.translatable import gettext as _

RISK_LABELS: Final[Mapping[RiskType, str]] = {
    "loss": gettext_noop("I accept that messages can be lost"),
    "reordering": gettext_noop("I accept that messages can be reordered"),
    "alteration": gettext_noop("I accept that messages can be altered"),
    "duplication": gettext_noop("I accept that messages can be duplicated"),
    "delay": gettext_noop("I accept that delayed messages can be late"),
    "access": gettext_noop("I approve the access of these links"),
}
"""The labels of the checkboxes in a dialog."""

RISK_TYPES: Final[Mapping[Action, RiskType]] = {
    "drop": "loss",
    "delete": "loss",
    "reorder": "reordering",
    "alter": "alteration",
    "duplicate": "duplication",
    "delay": "delay",
    "grant": "access",
}
ACTION_LABELS: Final[Mapping[Action, str]] = {
    "read": gettext_noop("Reads %s"), "create": gettext_noop("Creates %s"), "change": gettext_noop("Changes %s"),
    "pause": gettext_noop("Pauses %s"), "resume": gettext_noop("Resumes %s"),
    "move": gettext_noop("Moves %s"), "republish": gettext_noop("Republishes %s"),
    "reorder": gettext_noop("Can reorder %s"), "duplicate": gettext_noop("Can duplicate %s"),
    "alter": gettext_noop("Alters %s"), "delete": gettext_noop("Deletes %s"), "drop": gettext_noop("Can drop %s"),
    "interrupt": gettext_noop("Interrupts %s"), "restore": gettext_noop("Restores %s"),
    "delay": gettext_noop("Can delay %s"),
    "grant": gettext_noop("Grants access to %s"),
}  # fmt: skip
KIND_LABELS: Final[Mapping[Kind, str]] = {
    "message": gettext_noop("messages"), "history": gettext_noop("histories"), "queue": gettext_noop("queues"),
    "exchange": gettext_noop("exchanges"), "binding": gettext_noop("bindings"), "policy": gettext_noop("policies"),
    "link": gettext_noop("links"), "vhost": gettext_noop("virtual hosts"), "user": gettext_noop("users"),
    "permission": gettext_noop("permissions"), "session": gettext_noop("sessions"), "node": gettext_noop("nodes"),
    "connection": gettext_noop("connections"), "leader": gettext_noop("leaders"), "site": gettext_noop("sites"),
    "replica": gettext_noop("replicas"), "backup": gettext_noop("backups"), "cluster": gettext_noop("clusters"),
    "schedule": gettext_noop("backup settings"), "retention": gettext_noop("retained data"),
}  # fmt: skip
KIND_COUNTS: Final[Mapping[Kind, Callable[[int], str]]] = {
    "message": plurals.messages,
    "history": lambda count: format_plural("%(count)s history", "%(count)s histories", count),
    "queue": plurals.queues,
    "exchange": lambda count: format_plural("%(count)s exchange", "%(count)s exchanges", count),
    "binding": lambda count: format_plural("%(count)s binding", "%(count)s bindings", count),
    "policy": lambda count: format_plural("%(count)s policy", "%(count)s policies", count),
    "link": lambda count: format_plural("%(count)s link", "%(count)s links", count),
    "vhost": lambda count: format_plural("%(count)s virtual host", "%(count)s virtual hosts", count),
    "user": lambda count: format_plural("%(count)s user", "%(count)s users", count),
    "permission": lambda count: format_plural("%(count)s permission", "%(count)s permissions", count),
    "session": lambda count: format_plural("%(count)s session", "%(count)s sessions", count),
    "node": plurals.nodes,
    "connection": plurals.connections,
    "leader": plurals.leaders,
    "site": lambda count: format_plural("%(count)s site", "%(count)s sites", count),
    "replica": lambda count: format_plural("%(count)s replica", "%(count)s replicas", count),
    "backup": plurals.backups,
    "cluster": lambda count: format_plural("%(count)s cluster", "%(count)s clusters", count),
}
"""Formats a number of objects. The kinds that cannot be counted are omitted."""
MAX_RISKS_IN_REFUSAL: Final = 10


@dataclass(frozen=True, slots=True)
class Risk:
    """One way in which messages could be damaged or exposed. ``text`` names the queue, the cause and the remedy."""

    type: RiskType
    text: str


def describe_effects(effects: Iterable[Effect]) -> list[str]:
    """Return a short summary of each type of effect, such as "Deletes 200 messages"."""
    merged = merge_subjects(effect for effect in effects if not effect.count.is_zero)
    return list(dict.fromkeys(ACTION_LABELS[effect.action] % _describe_objects(effect) for effect in merged))


def _describe_objects(effect: Effect) -> str:
    if effect.kind not in KIND_COUNTS:
        return KIND_LABELS[effect.kind]
    if (effect.action, effect.kind) == ("republish", "queue"):
        return _("most or all messages of a queue")
    if not effect.count.is_known:
        return _("an unknown number of %s") % KIND_LABELS[effect.kind]
    objects = KIND_COUNTS[effect.kind](effect.count.known_part)
    return _("about %s") % objects if effect.count.accuracy == "estimated" else objects


def risks_of(effects: Iterable[Effect]) -> tuple[Risk, ...]:
    return tuple(
        dict.fromkeys(Risk(RISK_TYPES[effect.action], effect.text) for effect in effects if effect.cause)
    )


def risk_id(effect: Effect) -> str:
    """Identify a side effect by its cause and its queue. Counts and texts change while a queue is in use."""
    return ascii((effect.action, effect.cause, effect.vhost, effect.name)) + effect.digest


def types_of(risks: Iterable[Risk]) -> list[RiskType]:
    """Return the distinct types of ``risks``, the most severe first."""
    present = {risk.type for risk in risks}
    return [risk_type for risk_type in RISK_LABELS if risk_type in present]


def risks_of_alterations(
    counts: Mapping[Alteration, int], *, covers_uninspected: bool = False
) -> list[Effect]:
    """Return a side effect for each way in which messages would be altered. ``counts`` has the messages affected.

    With ``covers_uninspected``, the user accepts that risk for the messages that the plan could not inspect.
    """
    risks = [
        side_effect(
            "alter", "republishing", describe_alteration(alteration, count), count=Count.estimated(count)
        )
        for alteration, count in counts.items()
        if count
    ]
    text = _("Messages that were not inspected can lose user_id, CC or BCC.")
    return risks or ([side_effect("alter", "republishing", text)] if covers_uninspected else [])


def allows_alteration(params: Parameters) -> bool:
    return is_accepted(side_effect("alter", "republishing", ""), params)


def is_accepted(effect: Effect, params: Parameters) -> bool:
    """Return whether the user accepts a side effect: by its type in a plan, and later only as planned."""
    risk_type = RISK_TYPES[effect.action]
    confirmed = params.confirmed_risks
    # For the texts and the types, see ``guard.confirmed_params``.
    is_planned = confirmed is None or not {risk_id(effect), effect.text, risk_type}.isdisjoint(confirmed)
    return is_planned and risk_type in params.accept_risks


def risk_refusal(effects: Iterable[Effect], params: Parameters) -> str | None:
    """Return the reason to refuse the side effects that ``params`` do not accept, or None."""
    unaccepted = risks_of(effect for effect in effects if effect.cause and not is_accepted(effect, params))
    if not unaccepted:
        return None
    sentences = [risk.text for risk in unaccepted[:MAX_RISKS_IN_REFUSAL]]
    if len(unaccepted) > MAX_RISKS_IN_REFUSAL:
        sentences.append(
            format_plural(
                "The plan lists %(count)s more risk.",
                "The plan lists %(count)s more risks.",
                len(unaccepted) - len(sentences),
            )
        )
    options = " ".join(f"--accept-risk {risk_type}" for risk_type in types_of(unaccepted))
    advice = _("To proceed anyway, pass %s (in the API: accept_risks).") % options
    return join_texts(" ", (*sentences, advice))
